"""`migrate`: move a deployment to another server, and back, without losing a job."""
