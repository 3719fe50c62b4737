name: spotahome-205
hypothesis: >-
  A replica counts as ready before its copy has begun, and the only full server is replaced:
  Spotahome's operator promoted the empty one, and all data was gone. With `up` the master dies
  while its replicas are empty, and nothing is lost.
fault: {kind: operator-bug, issue: spotahome-205}
undo: Everything that the drill started is ended.
needs: [kill, restart]
load: null
expect:
  figures:
    left_by_operator: {equals: 0, of: keys}  # keys that clients of the master still have
    left_by_sturdis: {equals: 1000, of: keys}  # the same under `up`
rounds: 1
