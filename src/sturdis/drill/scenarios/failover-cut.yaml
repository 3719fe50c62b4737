name: failover-cut
hypothesis: >-
  Kills all three servers and truncates the master's AOF by half. A replica with newer data becomes
  master, so only jobs that were not yet replicated are lost.
fault: {kind: failover, files: cut}
undo: The former master resyncs from the new one, and may become master again.
needs: [kill, restart]
expect:
  lost: window
  figures:
    failovers: {at_least: 1}  # rounds in which a replica took over and the old master followed
    downtime: {at_most: 15}
rounds: 3
