name: server-downgrade
hypothesis: >-
  Tries to start a server version that cannot read the data. An older or incompatible server is
  refused before it touches any file. The original server then continues without losing data.
fault: {kind: server-downgrade}
undo: The original server is restarted.
needs: [kill, restart, other server]
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    turned_away: {at_least: 2}  # refused starts, two a round
    untold: {equals: 0}  # the server started without an error
    changed_files: {equals: 0}  # by the refused server
rounds: 1
