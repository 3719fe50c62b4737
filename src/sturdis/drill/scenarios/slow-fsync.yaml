name: slow-fsync
hypothesis: >-
  Each fsync takes 1.5 to 5 s, and the server is killed during one: only writes that it held back
  are lost, of the last 2 s, or of the longest fsync plus 1 s. aof_delayed_fsync shows the delay.
fault: {kind: slow-fsync, least: 1.5, most: 5.0}
undo: The disk is fast again, and the server is started.
needs: [kill, restart, preload]
load:
  mix: [plain, delayed, delayed, prioritised, retried, flow]
  longest_delay: 3000
expect:
  lost: window
  figures:
    unmet: {equals: 0}
    delayed_fsyncs: {at_least: 1}  # the rise of aof_delayed_fsync
    longest_fsync: {at_least: 1.5}  # seconds
    lost_to_reused_ids: {at_most: 10}
rounds: 2
