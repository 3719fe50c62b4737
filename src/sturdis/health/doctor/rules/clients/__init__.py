"""Rules about workers and other clients."""
