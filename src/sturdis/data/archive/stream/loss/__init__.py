"""Finds the accidents in an archive, and the jobs that they took; start at review.py."""
