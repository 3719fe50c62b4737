name: slow-fsync
hypothesis: >-
  Slows each fsync to 1.5s to 5s, and kills the server during one. Only writes that it had
  postponed are lost: those from the last 2s, or within the longest fsync plus 1s. The delay shows
  up in aof_delayed_fsync.
fault: {kind: slow-fsync, least: 1.5, most: 5.0}
undo: The fsync delay is removed, and the server is restarted.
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
