"""Acceptance run: a cluster stays correct, and does not grow, over many responses and faults."""
