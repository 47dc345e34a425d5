"""The human-readable forms of an ``Advice``: terminal text and an HTML page."""
