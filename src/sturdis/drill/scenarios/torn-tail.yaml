name: torn-tail
hypothesis: >-
  Kills the server and truncates its AOF inside a transaction. The incomplete transaction is
  removed, and only jobs in the missing bytes are lost.
fault: {kind: torn-tail}
undo: The startup AOF check removes the incomplete write, and the server is restarted.
needs: [kill, restart, data files]
expect:
  lost: damage
  figures:
    unmet: {equals: 0}
    left_torn: {equals: 0}  # the guard left an incomplete unit
rounds: 3
