"""Find bulk deletions in a backup and the jobs they removed. Start at review.py."""
