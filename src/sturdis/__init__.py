"""A reliable Redis for BullMQ: run it, verify it, and know what a fault can cost.

The library is `sturdis.api`. docs/architecture.md explains the other packages.
"""

from sturdis import former

__version__ = "0.6.0"

former.install()
