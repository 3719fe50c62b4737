"""Helm chart values and the templates that use them."""
