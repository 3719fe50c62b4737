"""Invented weeks of traffic, which drive the real rules of `watch` with a simulated clock.

Times are minutes since a Monday's midnight. Each queue runs twice with the same jobs: healthy,
where every alarm is false, and with one incident a week.
"""
