"""`render`: writes a Kustomize tree, a Helm chart or a Compose file."""
