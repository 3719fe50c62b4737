"""The command line: a file or a folder for each verb, and one error boundary."""
