name: nul-tail
hypothesis: >-
  Kills the server and writes zero bytes at the end of its AOF. Some file systems do this after a
  power failure. The zero bytes are removed, the server starts, and only jobs in overwritten bytes
  are lost.
fault: {kind: nul-tail}
undo: The startup AOF check removes the zero bytes, and the server is restarted.
needs: [kill, restart, data files]
expect:
  lost: damage
  figures:
    bytes_behind_the_last_unit: {at_least: 1}  # bytes after the last complete unit
    left_torn: {equals: 0}  # the guard left an incomplete unit
rounds: 3
