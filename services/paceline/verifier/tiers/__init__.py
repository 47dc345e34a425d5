"""Connects the cache tiers to either kind of engine, through the interface in ``engine_cache``.

``connector`` follows the sessions, and ``chain`` gives their blocks keys. ``loader`` brings a new session's prefix into
the engine, if ``pricing`` favours that and once ``room`` admits it. ``saver`` copies computed blocks to host memory,
and ``writer`` takes them on to the stores as ``reuse`` advises.
"""
