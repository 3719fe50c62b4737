"""Reading and repairing RDB files, the snapshots that a multi-part append-only file starts from.

`checksum.verify` says whether a file is intact, `correction.correct` restores up to three damaged
bytes, `salvage.salvage_rules` finds the records around larger damage, and `writer.write` makes a
new RDB of them. All take the file's bytes or a memory map, and hold no more than one record at a
time.
"""
