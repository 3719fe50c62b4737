"""What the tests of several packages share: servers, loads, stand-ins and samples."""

from pathlib import Path

SUPPORT = Path(__file__).parent
