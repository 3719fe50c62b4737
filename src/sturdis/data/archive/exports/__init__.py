"""Export mode: periodic backups for Redis Cluster and servers that disallow replicas.

An export is a file with all jobs, and its record is the JSON object that describes it. The journal
logs job changes between two exports. A bulk deletion, such as a flush or a drain, is stored like an
export of the deleted jobs. A loss stays open until it is restored or acknowledged.
"""
