"""`sturdis doctor --logs`: the errors of Redis and its clients in a log, with cause and cure."""
