name: volume-lost
hypothesis: >-
  Restarts the server on an empty volume. Every acknowledged job that was not yet processed is
  lost, and is listed in the report. The server starts empty, is available immediately, and assigns
  job IDs from 1. Only replicated storage or a backup protects against this.
fault: {kind: volume-lost}
undo: The server is restarted on the empty directory.
needs: [kill, restart, data files]
steady: {again: 10}
load:
  mix: [plain, delayed, delayed, prioritised, retried, flow]
  longest_delay: 3000
expect:
  lost: all
  figures:
    lost: {at_least: 1}
    ids_reused: {at_least: 1}
rounds: 1
