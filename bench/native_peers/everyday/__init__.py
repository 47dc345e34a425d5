"""The default cases of ``bench native_peers``, on the everyday workload."""
