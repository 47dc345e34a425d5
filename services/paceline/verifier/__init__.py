"""The verifier runs the target model: it batches rounds into steps and owns every session's committed tokens.

Start with ``verifier`` (the sans-I/O core), ``schedule`` (the token budget) and ``sessions`` (fencing and preemption).
``service`` serves them over gRPC, ``feeds`` and ``feature_sender`` stream context features to draft workers,
``kv_connector`` uses the prefix cache tiers, and ``capture`` records hidden states for training drafters.
"""

from paceline.runtime.compute import limit_openmp_spinning

limit_openmp_spinning()  # must run before this package's modules import torch
