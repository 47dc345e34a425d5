"""Training of hidden-state drafters and draft models."""

from paceline.common.runtime.threads.compute import limit_openmp_spinning

limit_openmp_spinning()  # must run before this package's modules import torch
