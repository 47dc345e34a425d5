"""Reads a prompts file in a fresh process, and prints the count, the CPU time and the peak memory as JSON."""

import json
import sys
import time
from pathlib import Path

import psutil
from paceline.common.files.prompts import read_prompts

from bench.lib.resources import process_memory

if __name__ == "__main__":
    started = time.process_time()
    count = sum(1 for _ in read_prompts(Path(sys.argv[1])))
    print(json.dumps([count, time.process_time() - started, process_memory(psutil.Process()).peak]))
