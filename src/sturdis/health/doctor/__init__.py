"""The `doctor` command: diagnose a deployment's problems and suggest fixes."""
