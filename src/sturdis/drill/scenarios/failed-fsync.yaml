name: failed-fsync
hypothesis: >-
  Makes one or two fsync calls fail. Writes are rejected, and reads still work. Once fsync works
  again, writes resume within 10s, either automatically or after `sturdis doctor --heal`. Killing
  the server afterward loses no acknowledged job.
fault: {kind: failed-fsync, errors: 2}
undo: >-
  The fsync calls succeed again. If writes are still rejected, the append-only file is rewritten,
  or turned off and on. Then the server is killed and restarted.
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
