"""Rules about the pods and nodes of a deployment."""
