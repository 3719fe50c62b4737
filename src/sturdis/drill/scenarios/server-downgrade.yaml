name: server-downgrade
hypothesis: >-
  A server that cannot read the data, because it is older or the other product, is refused before
  it touches a file. The server that wrote the data continues without a loss.
fault: {kind: server-downgrade}
undo: The server that wrote the data is started again.
needs: [kill, restart, other server]
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    turned_away: {at_least: 2}  # refused starts, two a round
    untold: {equals: 0}  # the server started without an error
    changed_files: {equals: 0}  # by the refused server
rounds: 1
