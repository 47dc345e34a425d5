"""Target caches: drafter training data in version 2 of DeepSpec's format.

A cache is a folder with ``manifest.json``, ``samples.idx`` and shards, exactly as DeepSpec's reader expects them.
Paceline adds files that this reader ignores: ``samples.crc`` (checksums), ``writer-NNNNN.journal`` (one log per
writer) and ``paceline-cache.json`` (which cache the folder belongs to).
"""

from paceline.cache.targets.integrity import CorruptSample
from paceline.cache.targets.layout import Sample
from paceline.cache.targets.manifest import CacheSpec, Manifest
from paceline.cache.targets.reader import TargetCache
from paceline.cache.targets.seal import Sealed, seal
from paceline.cache.targets.writer import TargetCacheWriter

__all__ = ["CacheSpec", "CorruptSample", "Manifest", "Sample", "Sealed", "TargetCache", "TargetCacheWriter", "seal"]
