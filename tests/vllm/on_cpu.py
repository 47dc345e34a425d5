"""``python -m tests.vllm.on_cpu NAME [OPTIONS]`` starts a benchmark of the vLLM engine with vLLM interpreted."""

import os
import sys

from bench.__main__ import main
from tests.vllm.cpu_settings import CPU_ARGS, CPU_ENV

if __name__ == "__main__":
    os.environ.update(CPU_ENV)
    name, *options = sys.argv[1:]
    sys.exit(main([name, *(f"--vllm-arg={argument}" for argument in CPU_ARGS), *options]))
