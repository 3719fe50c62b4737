"""`grow`: give a running deployment's volume the size of its spec."""
