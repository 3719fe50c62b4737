"""`up`: run the deployment on this machine."""
