"""Low-level client code for Redis and Valkey servers."""
