"""The command-line interface, with one module or package per command.

Code belongs here if it parses options, prompts or prints. Errors are printed by main.py. No other
package imports click.
"""
