name: failover-wiped
hypothesis: >-
  Kills all three servers and deletes the master's files. A replica becomes master, so only jobs
  that were not yet replicated are lost.
fault: {kind: failover, files: wiped}
undo: The former master resyncs from the new one, and may become master again.
needs: [kill, restart]
expect:
  lost: window
  figures:
    failovers: {at_least: 1}  # rounds in which a replica took over and the old master followed
    downtime: {at_most: 15}
rounds: 3
