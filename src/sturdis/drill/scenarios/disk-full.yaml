name: disk-full
hypothesis: >-
  The disk is full: writes are refused, reads work, and writes recover by themselves once there is
  space. A kill while it is full costs only what was acknowledged at the moment it filled up. If
  the server has then written behind zeros, as it does after a rewrite, the guard refuses the
  data, and `sturdis repair` repairs it.
fault: {kind: disk-full, size: 24}
undo: The disk has space again, and the server is started.
needs: [kill, restart, small disk]
expect:
  lost: damage
  figures:
    unmet: {equals: 0}
    reads_refused: {equals: 0}
    longest_heal: {at_most: 10}  # seconds until writes were accepted again
    unhealed: {equals: 0}  # rounds in which writes did not come back
    most_unwritten: {at_most: 50}  # acknowledged jobs unwritten at one kill
rounds: 2
