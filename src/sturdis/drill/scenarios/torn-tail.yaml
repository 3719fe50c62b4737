name: torn-tail
hypothesis: >-
  The server is killed, and its append-only file ends in the middle of a transaction: it is cut
  back to its last complete unit, and only jobs in the missing bytes are lost.
fault: {kind: torn-tail}
undo: The guard cuts off what is torn, and the server is started.
needs: [kill, restart, data files]
expect:
  lost: damage
  figures:
    unmet: {equals: 0}
    left_torn: {equals: 0}  # the guard left an incomplete unit
rounds: 3
