"""The draft worker: a gRPC service, its sessions, and one lane per drafter. Start reading at ``worker``."""

import os

from paceline.common.runtime.threads.compute import limit_openmp_spinning

limit_openmp_spinning()  # must run before this package's modules import torch
# Otherwise torch sends the hidden-state drafters' outer products on CUDA to Triton, which needs a C compiler.
os.environ.setdefault("TORCH_DISABLE_NATIVE_JIT", "1")
