name: failed-fsync
hypothesis: >-
  One or two fsyncs fail: writes are refused, and reads work. Once fsyncs work again, writes
  recover within 10 s, by themselves or with `sturdis doctor --heal`. A kill afterwards loses no
  acknowledged job.
fault: {kind: failed-fsync, errors: 2}
undo: >-
  Fsyncs work again; if writes stay refused, the append-only file is rewritten, or switched off
  and on. Then the server is killed and started again.
needs: [kill, restart, preload, set configuration]
expect:
  lost: window
  figures:
    unmet: {equals: 0}
    reads_refused: {equals: 0}
    refused_there: {equals: 0}
    longest_heal: {at_most: 10}  # seconds until writes were accepted again
observe: 0.5
rounds: 2
