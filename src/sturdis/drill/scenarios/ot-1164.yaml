name: ot-1164
hypothesis: >-
  Restarts all servers at once. OT-CONTAINER-KIT's operator then ran FLUSHALL to recreate its
  cluster. With `sturdis up`, every key survives when all servers are killed.
fault: {kind: operator-bug, issue: ot-1164}
undo: All processes started by the drill are stopped.
needs: [kill, restart]
load: null
expect:
  figures:
    left_by_operator: {equals: 0, of: keys}  # keys that clients of the master still have
    left_by_sturdis: {equals: 1000, of: keys}  # the same under `up`
rounds: 1
