"""Runs blocking work off the event loop, with bounds and fair shares."""
