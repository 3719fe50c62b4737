name: spotahome-297
hypothesis: >-
  Gives the master's address to a server from another deployment. With Spotahome's operator, the
  replica then synced the other deployment's data. With `sturdis up`, each deployment has its own
  password and keeps its data.
fault: {kind: operator-bug, issue: spotahome-297}
undo: All processes started by the drill are stopped.
needs: [kill, restart]
load: null
expect:
  figures:
    left_by_operator: {equals: 0, of: keys}  # keys that clients of the master still have
    left_by_sturdis: {equals: 1000, of: keys}  # the same under `up`
rounds: 1
