"""What `restore` shares with `copy`, `migrate` and `repair`, so that none imports another."""
