"""The environment variables with which a worker starts vLLM, unless the user has set them."""

import getpass
import os
import tempfile
from collections.abc import Mapping

LIBRARY_PATH = "LD_LIBRARY_PATH"
_INDUCTOR_CACHE = "TORCHINDUCTOR_CACHE_DIR"
DEFAULTS = {
    "VLLM_WORKER_MULTIPROC_METHOD": "spawn",  # the process has threads, so it must not fork
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # the scheduler runs in the process that drives it
    "VLLM_LOGGING_STREAM": "ext://sys.stderr",  # standard output carries the ready line
    "VLLM_NO_USAGE_STATS": "1",
    "PYTHONSAFEPATH": "1",  # vLLM runs `python -m` to inspect models, which would import from the working directory
}


def cuda_compatibility(environ: Mapping[str, str], cuda_folder: str = "/usr/local/cuda") -> dict[str, str]:
    """Return the library path for VLLM_ENABLE_CUDA_COMPATIBILITY, if that is set and NVIDIA's libraries exist.

    vLLM sets it on import, which is too late for the importing process.
    """
    if environ.get("VLLM_ENABLE_CUDA_COMPATIBILITY", "").strip().lower() not in {"1", "true"}:
        return {}
    conda = environ.get("CONDA_PREFIX")
    folders = (environ.get("VLLM_CUDA_COMPATIBILITY_PATH"), conda and f"{conda}/cuda-compat", f"{cuda_folder}/compat")
    found = next((folder for folder in folders if folder and os.path.isdir(folder)), None)
    if found is None:
        return {}
    others = [folder for folder in environ.get(LIBRARY_PATH, "").split(os.pathsep) if folder not in {"", found}]
    return {LIBRARY_PATH: os.pathsep.join([found, *others])}


def for_engine(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a process that runs vLLM."""
    return DEFAULTS | dict(environ) | cuda_compatibility(environ)


def compile_cache() -> dict[str, str]:
    """Return the variable that keeps torch's compiled code where it is, if the temporary folder is to be changed."""
    try:
        default = os.path.join(tempfile.gettempdir(), f"torchinductor_{getpass.getuser()}")
    except OSError:  # the user has no name
        return {}
    return {_INDUCTOR_CACHE: os.environ.get(_INDUCTOR_CACHE, default)}


def set_defaults() -> None:
    """Call this before importing vLLM, which configures its logging on import."""
    os.environ.update(for_engine(os.environ))
