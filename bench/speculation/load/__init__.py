"""Speculation under load; see ``python -m bench load --help``."""
