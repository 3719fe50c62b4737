name: bit-flips
hypothesis: >-
  An increment has no checksum. Flipped bits in the framing of its commands are detected, or change
  nothing; after many others every server starts, with wrong data and without an error. Only storage
  with checksums protects from those.
fault: {kind: bit-flips}
undo: Each bit is flipped in a copy, which is removed.
needs: [data files, restart]
load: null
expect:
  figures:
    flips: {at_least: 100}  # flipped bits that were tried
    unflipped_alike: {at_least: 1}  # unchanged copies that gave the same data
    frame_flips: {at_least: 1, of: flips}  # flips in the framing
    untold_in_frame: {equals: 0, of: frame_flips}  # flips in the framing that silently changed data
rounds: 1
