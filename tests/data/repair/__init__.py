"""Compare `repair` with `redis-check-aof --fix` on damaged data directories."""
