name: bit-flip
hypothesis: >-
  A bit flips in the framing of the append-only file: no server starts on it. `sturdis repair`
  keeps everything but the damaged unit, so at most the jobs in that unit are lost.
fault: {kind: bit-flip}
undo: The data is repaired, and the server is started on the result.
needs: [kill, restart, data files]
expect:
  lost: damage
  figures:
    unmet: {equals: 0}
    untold: {equals: 0}  # the server started without an error
    cut_whole_units: {equals: 0}  # cut by the guard, besides the damaged one
rounds: 1
