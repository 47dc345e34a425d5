"""Runs a module whose time goes mostly into importing torch and transformers, without the usual clean-up.

python -m paceline.common.runtime.programs.short_lived MODULE ARGUMENTS...
"""

import gc
import os
import runpy
import sys

_GC_THRESHOLD = 1_000_000  # imports create many objects and little garbage


def main() -> None:
    gc.set_threshold(_GC_THRESHOLD)
    del sys.argv[0]
    try:
        runpy.run_module(sys.argv[0], run_name="__main__")
    except SystemExit as done:
        if isinstance(done.code, int):
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(done.code)  # tearing the modules down takes another second
        raise


if __name__ == "__main__":
    main()
