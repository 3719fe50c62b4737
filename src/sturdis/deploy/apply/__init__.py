"""`apply`: create or update a Kubernetes deployment to match the config file."""
