"""`repair`: recover the data of a damaged append-only file.

The base and the increments are the files of a multi-part AOF. A gap is a damaged range of bytes,
and a unit is one command or transaction. A draft is a candidate repair, which a temporary
("scratch") server must load before the folder is changed.
"""
