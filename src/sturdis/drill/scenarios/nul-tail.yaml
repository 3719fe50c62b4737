name: nul-tail
hypothesis: >-
  The server is killed, and zero bytes follow its append-only file or replace its end, as some
  file systems leave them after a power cut: they are cut off, the server starts, and only jobs in
  overwritten bytes are lost.
fault: {kind: nul-tail}
undo: The guard cuts off the zero bytes, and the server is started.
needs: [kill, restart, data files]
expect:
  lost: damage
  figures:
    bytes_behind_the_last_unit: {at_least: 1}  # bytes after the last complete unit
    left_torn: {equals: 0}  # the guard left an incomplete unit
rounds: 3
