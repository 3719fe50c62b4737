name: partition
hypothesis: >-
  Cuts the network between the server and its clients for 3s. This is longer than the workers' lock
  duration. Clients wait and then continue. Active jobs may be processed twice, but none is lost.
fault: {kind: partition}
undo: The firewall rules that drop packets are removed.
needs: [firewall]
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    downtime: {at_least: 2.5}
rounds: 1
