"""Access to a Kubernetes cluster through its API server."""
