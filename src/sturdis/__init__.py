"""Run, check, monitor and back up Redis for BullMQ, and restore lost jobs.

The library is `sturdis.api`. docs/architecture.md explains the other packages.
"""

__version__ = "0.8.0"
