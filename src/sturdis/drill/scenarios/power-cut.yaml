name: power-cut
hypothesis: >-
  Simulates a power failure under load. Writes that were not fsynced may be lost: at most the jobs
  acknowledged in the last 2s, or within the longest fsync plus 1s. No older job is lost, and no
  job is left incomplete.
fault: {kind: power-cut}
undo: The startup AOF check removes the incomplete write, and the server is restarted.
needs: [kill, restart, preload]
load:
  mix: [plain, delayed, delayed, prioritised, retried, flow]
  longest_delay: 3000
expect:
  lost: window
  figures:
    unmet: {equals: 0}
    refused_there: {equals: 0}
    lost_to_reused_ids: {at_most: 10}
rounds: 3
