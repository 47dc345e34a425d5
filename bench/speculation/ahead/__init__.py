"""Drafting during verification; see ``python -m bench ahead --help``."""
