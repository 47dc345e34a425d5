"""Sizes the worker pools. Sans-I/O: time and observations are arguments."""
