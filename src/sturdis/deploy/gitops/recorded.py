"""Find the config files that a directory's trees and charts were rendered from."""

import os
from pathlib import Path

from sturdis.deploy.gitops import tree
from sturdis.model.spec.load import SPEC_FILE


def find_recorded_specs(root: Path) -> list[Path]:
    """Return the config paths recorded in checksum files under `root`, sorted.

    The default spec is recorded as sturdis.yaml, so that path is returned even if it is missing.
    Other missing files are left out, and so are checksum files that cannot be read.
    """
    specs = set()
    for parent in (tree.APPS_DIR, tree.CHARTS_DIR):
        for checksum_file in root.glob(f"{parent}/*/{tree.CHECKSUM_FILENAME}"):
            recorded = _read_recorded_path(checksum_file)
            exists = os.path.isfile(root / recorded)  # noqa: PTH113  Path raises for a long name
            if exists or recorded == SPEC_FILE:
                specs.add(root / recorded)
    return sorted(specs)


def _read_recorded_path(checksum_file: Path) -> str:
    try:
        text = checksum_file.read_text(errors="replace") if checksum_file.is_file() else ""
    except OSError:
        return ""
    path = tree.parse_spec_path(text)
    return path if path.isprintable() else ""
