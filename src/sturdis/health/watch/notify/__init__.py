"""Formats notifications, and delivers them to chat services, pagers and webhooks."""
