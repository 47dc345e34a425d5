"""Engines that replay a recording of the real pair at GPU-like step times, for simulated benchmarks."""
