"""Robustness and scaling of the file readers."""
