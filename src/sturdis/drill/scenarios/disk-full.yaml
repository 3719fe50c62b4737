name: disk-full
hypothesis: >-
  Fills the disk. Writes are rejected, reads still work, and writes resume automatically once there
  is space. Killing the server while the disk is full loses only the writes acknowledged at the
  moment it filled up. If the server has written data after a run of zero bytes, as it does after a
  rewrite, the startup AOF check rejects the file and `sturdis repair` fixes it.
fault: {kind: disk-full, size: 24}
undo: Disk space is freed, and the server is restarted.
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
