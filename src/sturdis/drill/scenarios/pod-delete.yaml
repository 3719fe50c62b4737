name: pod-delete
hypothesis: >-
  Deletes the server's pod under load, as a node drain would. The StatefulSet creates a new pod,
  clients reconnect automatically, and no acknowledged job is lost.
fault: {kind: pod-delete}
undo: The StatefulSet creates a new pod on the same volume, and the drill waits until it is ready.
needs: [delete pod]
load: {rate: 40, lock_duration: 2000, stalled_interval: 1000}
expect:
  lost: none
  figures: {deleted: {at_least: 1}, refused_there: {equals: 0}}
rounds: 1
under_load: [2.0, 4.0]
serves_again_within: 120
