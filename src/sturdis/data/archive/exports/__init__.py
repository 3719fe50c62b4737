"""Backup by periodic exports, for servers that allow no replica and for a Redis Cluster.

An export is a file with all jobs, and its record is the JSON object that describes it. The journal
logs job changes between two exports. An accident, such as a flush or a drain, is stored like an
export of the jobs that it deleted. A loss is open until it is restored, or the user accepts it.
"""
