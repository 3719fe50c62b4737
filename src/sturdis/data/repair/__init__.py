"""`repair`: recover the data of a damaged append-only file.

A multi-part AOF consists of a base file and incremental files. A gap is a damaged byte range, and a
unit is one command or transaction. A draft is a candidate repair, which must load on a temporary
server before the data directory is changed.
"""
