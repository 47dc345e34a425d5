"""Connects the cache tiers to an engine that owns its KV cache.

``chain`` gives a text's blocks their keys. ``connector`` loads them for a new session once ``room`` admits it.
``saver`` stores them as ``reuse`` advises, and ``copies`` moves their bytes.
"""
