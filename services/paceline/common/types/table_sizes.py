"""Default sizes of bounded tables, shared by each table and the setting that changes its size."""

AFFINITY_PREFIXES = 65_536
TRACKED_BLOCKS = 65_536
