"""Simulate a slow disk with a preloaded library that delays each fsync."""

import subprocess
from pathlib import Path

SOURCE = """
#include <time.h>

/* No real fsync: a busy disk would take seconds for it, and no test cuts the power. */
int SLOWED(int file) {
  struct timespec wait = {MILLISECONDS / 1000, MILLISECONDS % 1000 * 1000000};
  (void)file;
  return nanosleep(&wait, 0);
}
"""


def library(folder: Path, slowed: str, milliseconds: int) -> Path:
    """Compile what slows down `slowed`, fsync or fdatasync, of a program that preloads it."""
    source = folder / f"slow-{slowed}.c"
    library_path = folder / f"slow-{slowed}.so"
    source.write_text(SOURCE)
    defined = (f"-DSLOWED={slowed}", f"-DMILLISECONDS={milliseconds}")
    subprocess.run(["cc", "-shared", "-fPIC", *defined, "-o", library_path, source], check=True)
    return library_path
