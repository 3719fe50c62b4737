name: spotahome-297
hypothesis: >-
  A pod of another deployment gets the address that a master had, and the replica copies its data:
  deployments of Spotahome's operator took each other's servers. With `up` each has a password of
  its own, and keeps its data.
fault: {kind: operator-bug, issue: spotahome-297}
undo: Everything that the drill started is ended.
needs: [kill, restart]
load: null
expect:
  figures:
    left_by_operator: {equals: 0, of: keys}  # keys that clients of the master still have
    left_by_sturdis: {equals: 1000, of: keys}  # the same under `up`
rounds: 1
