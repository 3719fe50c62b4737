name: ot-1094
hypothesis: >-
  After their master has died, sentinels are started with a new configuration, as OT-CONTAINER-KIT's
  operator did: none of them knows a replica, and nobody is promoted. With `up` master and sentinels
  die together, and a replica is promoted.
fault: {kind: operator-bug, issue: ot-1094}
undo: Everything that the drill started is ended.
needs: [kill, restart]
load: null
expect:
  figures:
    left_by_operator: {equals: 0, of: keys}  # keys that clients of the master still have
    left_by_sturdis: {equals: 1000, of: keys}  # the same under `up`
rounds: 1
