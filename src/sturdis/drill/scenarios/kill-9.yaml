name: kill-9
hypothesis: >-
  Kills the server under load and restarts it. No acknowledged job is lost, and every job is
  eventually processed.
fault: {kind: kill, moment: any}
undo: The server is restarted after the startup AOF check.
needs: [kill, restart]
load:
  mix: [plain, delayed, delayed, prioritised, retried, flow]
  longest_delay: 3000
expect:
  lost: window
  figures:
    kills: {at_least: 1}
rounds: 3
