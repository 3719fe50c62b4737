name: ot-1403
hypothesis: >-
  Restarts a master and a replica with new addresses. OT-CONTAINER-KIT's operator looked for a
  master with replicas, found none, and did nothing. With `sturdis up`, one server becomes master
  with all the data after both are killed.
fault: {kind: operator-bug, issue: ot-1403}
undo: All processes started by the drill are stopped.
needs: [kill, restart]
load: null
expect:
  figures:
    left_by_operator: {equals: 0, of: keys}  # keys that clients of the master still have
    left_by_sturdis: {equals: 1000, of: keys}  # the same under `up`
rounds: 1
