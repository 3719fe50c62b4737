name: bit-flips
hypothesis: >-
  Flips many bits in an incremental AOF file, one at a time. These files have no checksum. Flips in
  the command framing are detected or harmless, but many others make any server start with wrong
  data and no error. Only storage with checksums protects against this.
fault: {kind: bit-flips}
undo: Each bit is flipped in a temporary copy, which is then deleted.
needs: [data files, restart]
load: null
expect:
  figures:
    flips: {at_least: 100}  # flipped bits that were tried
    unflipped_alike: {at_least: 1}  # unchanged copies that gave the same data
    frame_flips: {at_least: 1, of: flips}  # flips in the framing
    untold_in_frame: {equals: 0, of: frame_flips}  # flips in the framing that silently changed data
rounds: 1
