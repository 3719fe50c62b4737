"""Logic for raising, repeating and resolving alerts, without I/O. See rules.py first."""
