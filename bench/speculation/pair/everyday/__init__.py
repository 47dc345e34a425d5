"""The default cases of ``bench pair``, on the everyday workload."""
