"""The draft worker: a gRPC service, its sessions, and one lane per drafter. Start reading at ``worker``."""

from paceline.runtime.compute import wait_briefly

wait_briefly()  # must run before this package's modules import torch
