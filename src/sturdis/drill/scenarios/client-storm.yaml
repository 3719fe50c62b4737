name: client-storm
hypothesis: >-
  Opens more connections than the server's open file limit allows. The server rejects the extra
  clients with an error, keeps responding to the others, and accepts new clients afterward. No job
  is lost.
fault: {kind: client-storm}
undo: The extra clients disconnect.
needs: [file limit]
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    refused_connections: {at_least: 1}  # refused with an error
    silent_connections: {equals: 0}  # no reply within 5 s
    unserved: {equals: 0}  # existing clients got no add acknowledged
rounds: 1
