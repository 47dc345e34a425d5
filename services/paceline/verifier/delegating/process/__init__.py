"""Runs a round engine in a process of its own, so that sessions, text and gRPC do not compete with it for the GIL.

``client`` starts that process and is the verifier's end, ``server`` is the engine's, and ``channel`` connects them.
``block_cache`` lets the cache tiers reach the engine's KV cache. Either process ends when the other does.
"""
