"""``python -m bench learn``."""
