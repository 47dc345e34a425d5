"""The verifier runs the target model: it batches rounds into steps and owns every session's committed tokens.

Start with ``verifier`` (the sans-I/O core) and ``sessions`` (fencing). ``native`` schedules Paceline's own engines, and
``delegating`` hands rounds to vLLM. ``service`` serves either over gRPC, ``feeds`` and ``feature_sender`` stream
context features to draft workers, and ``capture`` records hidden states for training.
"""

from paceline.common.runtime.threads.compute import limit_openmp_spinning

limit_openmp_spinning()  # must run before this package's modules import torch
