"""Speculation on a real model pair with default settings; see ``python -m bench pair --help``."""
