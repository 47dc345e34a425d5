"""Measures how much of a fast engine's rate reaches the clients."""
