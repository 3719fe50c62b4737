"""Commands that report on a server: `verify`, `probe`, `advise`, `doctor` and `watch`.

Code belongs here if it observes a server or its queues, and decides whether something is wrong.
`doctor` includes the checks of `verify`, and `watch` runs `doctor` in a loop.
"""
