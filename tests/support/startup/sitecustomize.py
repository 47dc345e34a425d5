"""Runs at the start of the Python processes that tests start, because conftest.py puts this folder on PYTHONPATH.

Most of them do little more than import Ray, torch or transformers, and exit. By default the garbage collector would
rescan those modules' objects many times during the imports, and again on exit.
"""

import atexit
import gc
import sys

gc.set_threshold(100_000)  # the services set their own once they have loaded


@atexit.register
def _skip_the_final_collection() -> None:
    if "torch" in sys.modules:
        gc.freeze()
