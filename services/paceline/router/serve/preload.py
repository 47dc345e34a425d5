"""Ray's workers import this as they start, so that the replicas import Serve while the controller does."""

from paceline.common.runtime.machine.heap import loading

with loading(collect=False):
    from paceline.router.serve import ray_patches  # imports Serve

ray_patches.skip_disassembly()
