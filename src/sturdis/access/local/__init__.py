"""This machine: files, processes, ports."""
