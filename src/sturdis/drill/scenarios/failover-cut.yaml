name: failover-cut
hypothesis: >-
  All three servers are killed under load, and the master has lost half of its append-only file.
  A replica is further along and becomes master: only jobs that it had not copied yet are lost.
fault: {kind: failover, files: cut}
undo: The former master copies the new one, and may take over again.
needs: [kill, restart]
expect:
  lost: window
  figures:
    failovers: {at_least: 1}  # rounds in which a replica took over and the old master followed
    downtime: {at_most: 15}
rounds: 3
