"""`apply`: create or update a Kubernetes deployment so that it matches a spec."""
