"""`make bench ARGS=aging`: compare the cost of a backup on days 1, 31 and 90. Linux only."""
