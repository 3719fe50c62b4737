"""A real Kubernetes of four nodes on one Linux machine: docs/cluster-tier.md.

`python -m tests.cluster.machine` is what the Makefile's cluster targets run.
"""
