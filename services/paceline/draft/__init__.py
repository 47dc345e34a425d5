"""The draft worker: a gRPC service, its sessions, and one lane per drafter. Start reading at ``worker``."""

from paceline.runtime.compute import limit_openmp_spinning

limit_openmp_spinning()  # must run before this package's modules import torch
