"""Renders a spec as Kubernetes objects, configuration files and scripts."""
