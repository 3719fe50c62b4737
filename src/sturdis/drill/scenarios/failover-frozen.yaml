name: failover-frozen
hypothesis: >-
  The master of three servers freezes under load, as a suspended virtual machine does. A replica
  takes over, and `up` kills the former master before it can acknowledge what clients have sent it
  meanwhile: only jobs that the replica had not copied yet are lost.
fault: {kind: failover, frozen: true}
undo: The former master is killed, copies the new one, and may take over again.
needs: [kill, restart]
expect:
  lost: window
  figures:
    failovers: {at_least: 1}  # rounds in which a replica took over and the old master followed
    downtime: {at_most: 15}
rounds: 3
