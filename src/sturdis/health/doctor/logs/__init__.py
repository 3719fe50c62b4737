"""`sturdis doctor --logs`: explain Redis and client errors in a log, and suggest fixes."""
