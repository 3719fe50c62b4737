"""The command line: a file or a directory for each command, and main.py, which prints errors.

Code belongs here if it parses options, asks a question or prints. No other package imports click.
"""
