"""Compute backends. ``interface`` defines what one provides, and ``registry`` selects one."""
