"""``python pin.py CPU MODULE [ARGUMENT...]`` runs a module on one CPU."""

import os
import sys

if __name__ == "__main__":
    os.sched_setaffinity(0, {int(sys.argv[1])})
    os.execv(sys.executable, [sys.executable, "-m", *sys.argv[2:]])  # noqa: S606
