"""Resolves the user's target to a logged-in server. Every command connects through here."""
