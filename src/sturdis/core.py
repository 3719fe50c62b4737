"""Deprecated: forwards the names of this former package to where they are now."""

from sturdis import former

former.forward(__name__)
