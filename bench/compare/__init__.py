"""Compares the speed of the working tree with that of earlier commits."""
