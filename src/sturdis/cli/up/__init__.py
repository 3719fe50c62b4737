"""`sturdis up`: `main.py` defines the command."""

from sturdis import former

former.forward(__name__)
