"""Collects the facts that `doctor` judges, from servers, files and clusters."""
