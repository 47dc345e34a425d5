"""Long correctness runs, started with ``python -m bench NAME``."""
