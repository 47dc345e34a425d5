"""Recorded kernel results, replayed by a standalone program so that other architectures can be emulated."""
