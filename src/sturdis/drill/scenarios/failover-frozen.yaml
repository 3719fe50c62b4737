name: failover-frozen
hypothesis: >-
  Freezes the master under load, like a suspended virtual machine. One of two replicas takes over,
  and `sturdis up` kills the former master before it can acknowledge writes sent in the meantime.
  Only jobs that were not yet replicated are lost.
fault: {kind: failover, frozen: true}
undo: The former master is killed, resyncs from the new one, and may become master again.
needs: [kill, restart]
expect:
  lost: window
  figures:
    failovers: {at_least: 1}  # rounds in which a replica took over and the old master followed
    downtime: {at_most: 15}
rounds: 3
