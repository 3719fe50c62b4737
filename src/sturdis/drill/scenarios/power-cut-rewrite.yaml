name: power-cut-rewrite
hypothesis: >-
  Simulates a power failure at the start of an AOF rewrite. At that point the old incremental file
  is being fsynced while the next one is written. If no server can load the result, `sturdis
  repair` fixes it. No more jobs are lost than in any other power failure.
fault: {kind: power-cut, moment: rewrite}
undo: >-
  The startup AOF check removes the incomplete write, or the data is repaired. Then the server is
  restarted.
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
rounds: 2
