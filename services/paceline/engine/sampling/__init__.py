"""Sampling and draft acceptance, as pure functions of logits and noise coordinates.

This package needs torch, so routers must not import it.
"""
