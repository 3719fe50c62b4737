name: node-crash
hypothesis: >-
  Powers off the server's node under load. Once the node is declared off, the pod starts on another
  node, and stays there when the first node returns. No acknowledged job is lost.
fault: {kind: node-crash}
undo: >-
  The node is declared off, as with `sturdis doctor --node-is-off`. Then it is powered on again,
  and its taint is removed.
needs: [node]
load: {rate: 40, lock_duration: 2000, stalled_interval: 1000}
expect:
  lost: window
  figures: {moved: {at_least: 1}, returned: {at_least: 1}}
rounds: 1
under_load: [2.0, 4.0]
serves_again_within: 180
