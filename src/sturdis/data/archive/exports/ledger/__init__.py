"""Finds lost jobs: those that were added, have not finished, and are not on the server.

`accidents` runs the steps. `book` replays the journal on top of an export. `evidence` marks the
jobs that the server still has. `sorting` groups the rest by cause, using the rules in `verdicts`,
and `filing` stores them. `relapse` adds restored jobs that no export has seen yet. The reasons are
in docs/decisions/archive.md#the-journal.
"""
