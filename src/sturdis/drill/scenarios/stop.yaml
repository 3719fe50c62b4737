name: stop
hypothesis: >-
  Freezes the server for 2s, longer than the workers' lock duration. Clients wait and then
  continue, and no job is lost. No probe restarts the server, since that takes 30s without a reply.
  Active jobs may be processed twice.
fault: {kind: stop}
undo: The process is resumed with SIGCONT.
needs: [kill]
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    downtime: {at_least: 1.5}
observe: 2.0
rounds: 2
