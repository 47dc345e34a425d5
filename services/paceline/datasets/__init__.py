"""Target caches: drafter training data in version 2 of DeepSpec's format.

A cache is a folder with ``manifest.json``, ``samples.idx`` and shards, exactly as DeepSpec's reader expects them.
Paceline adds files that this reader ignores: ``samples.crc`` (checksums), ``writer-NNNNN.journal`` (one log per
writer) and ``paceline-cache.json`` (which cache the folder belongs to).
"""

from paceline.datasets.integrity import CorruptSample
from paceline.datasets.layout import Sample
from paceline.datasets.manifest import CacheSpec, Manifest
from paceline.datasets.reader import TargetCache
from paceline.datasets.seal import Sealed, seal
from paceline.datasets.writer import TargetCacheWriter

__all__ = ["CacheSpec", "CorruptSample", "Manifest", "Sample", "Sealed", "TargetCache", "TargetCacheWriter", "seal"]
