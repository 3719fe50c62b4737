name: client-storm
hypothesis: >-
  More clients connect than the server may open files for: it refuses the surplus with an error,
  serves the others, and accepts new ones after the storm. Nothing is lost.
fault: {kind: client-storm}
undo: The clients of the storm disconnect.
needs: [file limit]
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    refused_connections: {at_least: 1}  # refused with an error
    silent_connections: {equals: 0}  # no reply within 5 s
    unserved: {equals: 0}  # existing clients got no add acknowledged
rounds: 1
