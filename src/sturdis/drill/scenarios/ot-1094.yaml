name: ot-1094
hypothesis: >-
  Restarts the Sentinels after the master dies. OT-CONTAINER-KIT's operator gave them a new
  configuration, so they knew no replicas and promoted none. With `sturdis up`, a replica is
  promoted even if the master and the Sentinels die together.
fault: {kind: operator-bug, issue: ot-1094}
undo: All processes started by the drill are stopped.
needs: [kill, restart]
load: null
expect:
  figures:
    left_by_operator: {equals: 0, of: keys}  # keys that clients of the master still have
    left_by_sturdis: {equals: 1000, of: keys}  # the same under `up`
rounds: 1
