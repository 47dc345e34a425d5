"""Acceptance run: a failing Redis costs only time."""
