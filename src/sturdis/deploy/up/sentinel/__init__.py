"""`up` with `topology: sentinel`: three servers, monitored by three sentinels."""
