"""`sturdis watch`: runs doctor periodically, and sends a notification when something changes.

One run of doctor is a round. A finding is tracked from round to round, and its start, its reminders
and its end become notices, which are delivered as messages.

run.py has the loop. In each round, `observe` reads, `stats` counts, `judge` decides, and `notify`
sends. `page` serves the dashboard.
"""
