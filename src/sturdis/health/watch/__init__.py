"""`sturdis watch`: runs doctor periodically, and sends a notification when something changes.

Each `doctor` run is called a round. Findings are tracked across rounds. New, ongoing and resolved
findings produce notices, which are delivered as messages.

The main loop is in run.py. In each round, `observe` collects data, `stats` updates the statistics,
`alerting` evaluates the rules, and `notify` sends notifications. `page` serves the dashboard.
"""
