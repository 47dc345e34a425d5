"""The router's state for one session."""
