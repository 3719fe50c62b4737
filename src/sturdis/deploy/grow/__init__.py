"""`grow`: expand a running deployment's volume to the configured size."""
