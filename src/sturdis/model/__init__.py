"""Data types, file formats and rules shared by all commands.

Code belongs here if it can be tested without a server: BullMQ's key layout, the AOF and RDB
formats, `sturdis.yaml`, and the manifests that are rendered from it. Nothing here uses the network.
"""
