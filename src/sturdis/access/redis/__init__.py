"""The connection to a Redis or Valkey."""
