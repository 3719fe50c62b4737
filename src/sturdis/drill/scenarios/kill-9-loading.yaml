name: kill-9-loading
hypothesis: >-
  Kills the server, then kills it again while it loads its data. Loading does not modify the data,
  and no acknowledged job is lost.
fault: {kind: kill, moment: loading}
undo: The server is restarted after the startup AOF check.
needs: [kill, restart]
load:
  mix: [plain, delayed, delayed, prioritised, retried, flow]
  longest_delay: 3000
expect:
  lost: window
  figures: {unmet: {equals: 0}}
rounds: 3
