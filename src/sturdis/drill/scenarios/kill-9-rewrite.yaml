name: kill-9-rewrite
hypothesis: >-
  Kills the server while it rewrites its append-only file. No acknowledged job is lost, the next
  rewrite contains the same data, and the unfinished file is deleted at the next start.
fault: {kind: kill, moment: rewrite}
undo: The server is restarted after the startup AOF check.
needs: [kill, restart, set configuration]
load:
  mix: [plain, delayed, delayed, prioritised, retried, flow]
  longest_delay: 3000
expect:
  lost: window
  figures:
    unmet: {equals: 0}
    broken_chains: {equals: 0}  # base and increments that differ from the next base
    temporary_files_left: {equals: 0}
rounds: 3
