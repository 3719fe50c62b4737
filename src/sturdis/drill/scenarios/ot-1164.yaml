name: ot-1164
hypothesis: >-
  All servers restart. OT-CONTAINER-KIT's operator then emptied them by FLUSHALL, to make its
  cluster anew. With `up` all servers die, and every key is there again.
fault: {kind: operator-bug, issue: ot-1164}
undo: Everything that the drill started is ended.
needs: [kill, restart]
load: null
expect:
  figures:
    left_by_operator: {equals: 0, of: keys}  # keys that clients of the master still have
    left_by_sturdis: {equals: 1000, of: keys}  # the same under `up`
rounds: 1
