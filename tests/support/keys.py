"""Keys for encrypted archives."""

from pathlib import Path

import pyrage


class Key:
    """A new key, in a file as `age-keygen` writes it."""

    def __init__(self, path: Path) -> None:
        identity = pyrage.x25519.Identity.generate()
        self.path = path
        self.secret = str(identity)
        self.public = str(identity.to_public())
        path.write_text(f"# public key: {self.public}\n{self.secret}\n")
        self.option = ("--key-file", str(path))

    def __fspath__(self) -> str:
        return str(self.path)
