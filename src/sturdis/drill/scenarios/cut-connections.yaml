name: cut-connections
hypothesis: >-
  Drops connections after a command runs but before the reply. Clients resend the command, so jobs
  may be added or processed twice, but none is lost.
fault: {kind: cut-connections}
undo: Clients reconnect automatically.
needs: [proxy]
expect:
  lost: none
  figures:
    unmet: {equals: 0}
rounds: 2
