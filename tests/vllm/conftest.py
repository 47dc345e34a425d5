import importlib.util
import os

from paceline.vllm_adapter import environment

from tests.vllm.cpu_settings import CPU_ENV

if importlib.util.find_spec("vllm") is None:
    collect_ignore_glob = ["test_*.py"]
else:
    os.environ.update(CPU_ENV)
    environment.set_defaults()
