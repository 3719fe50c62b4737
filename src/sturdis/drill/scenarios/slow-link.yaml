name: slow-link
hypothesis: >-
  Adds 50ms of network latency in each direction. Adding and processing jobs takes longer, but no
  job is lost or added twice. Locks last much longer than the delay, so jobs are redelivered only
  if the machine itself is slow.
fault: {kind: slow-link, seconds: 2}
undo: The latency is removed.
needs: [proxy]
load: {lock_duration: 3000, stalled_interval: 1000}
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    double_adds: {equals: 0}
rounds: 1
