"""Drills for Kubernetes deployments."""
