name: failover
hypothesis: >-
  Three servers, of which one is master, and three sentinels: the master is killed under load. A
  replica takes over within seconds, clients find it, and only jobs that it had not copied yet are
  lost.
fault: {kind: failover}
undo: The former master copies the new one, and may take over again.
needs: [kill, restart]
expect:
  lost: window
  figures:
    failovers: {at_least: 1}  # rounds in which a replica took over and the old master followed
    downtime: {at_most: 15}
rounds: 3
