name: ot-1403
hypothesis: >-
  A master and a replica restart with new addresses. OT-CONTAINER-KIT's operator looked for the
  master that has replicas, found none, and did nothing. With `up` both die, and one server is
  master of all data.
fault: {kind: operator-bug, issue: ot-1403}
undo: Everything that the drill started is ended.
needs: [kill, restart]
load: null
expect:
  figures:
    left_by_operator: {equals: 0, of: keys}  # keys that clients of the master still have
    left_by_sturdis: {equals: 1000, of: keys}  # the same under `up`
rounds: 1
