name: failover-thaw
hypothesis: >-
  Freezes the master, and resumes it once a replica is promoted. By then `sturdis up` has fenced
  the former master, so it acknowledges no more writes.
fault: {kind: failover, frozen: true, thaws: true}
undo: The former master resyncs from the new one, and may become master again.
needs: [kill, restart]
expect:
  lost: window
  figures:
    failovers: {at_least: 1}  # rounds in which a replica took over and the old master followed
    downtime: {at_most: 15}
rounds: 3
