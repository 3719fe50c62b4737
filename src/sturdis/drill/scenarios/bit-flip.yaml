name: bit-flip
hypothesis: >-
  Flips a bit in the command framing of the append-only file, so that no server can load it.
  `sturdis repair` keeps everything except the damaged command or transaction, so only its jobs can
  be lost.
fault: {kind: bit-flip}
undo: The data is repaired, and the server is restarted.
needs: [kill, restart, data files]
expect:
  lost: damage
  figures:
    unmet: {equals: 0}
    untold: {equals: 0}  # the server started without an error
    cut_whole_units: {equals: 0}  # cut by the guard, besides the damaged one
rounds: 1
