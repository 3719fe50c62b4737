"""Collects facts from servers, files and clusters for `doctor` to evaluate."""
