"""Benchmarks that compare Sturdis with a baseline in the same run: `make bench`."""
