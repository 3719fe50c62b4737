name: failover-thaw
hypothesis: >-
  The master of three servers freezes under load, and goes on as soon as a replica has been promoted.
  `up` has fenced it by then, so it acknowledges nothing more.
fault: {kind: failover, frozen: true, thaws: true}
undo: The former master copies the new one, and may take over again.
needs: [kill, restart]
expect:
  lost: window
  figures:
    failovers: {at_least: 1}  # rounds in which a replica took over and the old master followed
    downtime: {at_most: 15}
rounds: 3
