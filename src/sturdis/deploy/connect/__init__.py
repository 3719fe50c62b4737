"""`connect`: print the connection settings that BullMQ needs to reach a server."""
