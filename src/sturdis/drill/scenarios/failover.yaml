name: failover
hypothesis: >-
  Kills the master of a Sentinel deployment under load. One of two replicas takes over within
  seconds, and clients reconnect to it. Only jobs that were not yet replicated are lost.
fault: {kind: failover}
undo: The former master resyncs from the new one, and may become master again.
needs: [kill, restart]
expect:
  lost: window
  figures:
    failovers: {at_least: 1}  # rounds in which a replica took over and the old master followed
    downtime: {at_most: 15}
rounds: 3
