name: spotahome-205
hypothesis: >-
  Kills the master before its replicas have started to sync. Spotahome's operator considered an
  empty replica ready and promoted it, which lost all data. With `sturdis up`, nothing is lost.
fault: {kind: operator-bug, issue: spotahome-205}
undo: All processes started by the drill are stopped.
needs: [kill, restart]
load: null
expect:
  figures:
    left_by_operator: {equals: 0, of: keys}  # keys that clients of the master still have
    left_by_sturdis: {equals: 1000, of: keys}  # the same under `up`
rounds: 1
