"""Values, file formats and rules that the commands share.

Code belongs here if it can be tested without a server: BullMQ's key layout, the AOF and RDB
formats, `sturdis.yaml`, and the manifests that are rendered from it. Nothing here uses the network.
"""
