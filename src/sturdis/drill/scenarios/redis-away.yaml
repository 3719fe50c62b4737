name: redis-away
hypothesis: >-
  Stops the server for 12s, longer than a worker's blocking read. When it returns, the workers of
  every client library resume, and no job is lost. Workers on BullMQ 6.0.7 to 6.3.2 never resume.
  Use --modules to choose the BullMQ version.
fault: {kind: kill}
undo: The server is restarted after the startup AOF check.
needs: [kill, restart, data files] # only there does a killed server stay away
load:
  mix: [plain]
  rate: 8
steady: {again: 240}
under_load: [2, 4]
expect:
  lost: window
  figures:
    idle_workers: {equals: 0}
    downtime: {at_least: 10}
observe: 12.0
rounds: 1
