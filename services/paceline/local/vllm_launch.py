"""What a local cluster's vLLM verifiers need from the host: GPUs and processes. Imports neither vLLM nor torch.

vLLM takes most of the memory of every GPU that it uses, so two verifiers never share one.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Collection, Sequence
from decimal import Decimal

from paceline.types.errors import InvalidRequest

VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"
LONGEST_THAT_FITS = -1  # as a context length
_LIST_TIMEOUT_S = 30.0
_MEMORY_LIMITS = ("--gpu-memory-utilization", "--device-memory-utilization")
_OTHER_HOSTS = ("--nnodes", "-n", "--distributed-executor-backend")


def runs_on_cpu(release: str | None) -> bool:
    return os.environ.get("VLLM_TARGET_DEVICE") == "cpu" or (release or "").endswith("+cpu")


def visible_gpus() -> list[str]:
    """Return the GPUs as CUDA_VISIBLE_DEVICES names them, or none if they cannot be listed. Blocks."""
    if VISIBLE_DEVICES in os.environ:
        names = (name.strip() for name in os.environ[VISIBLE_DEVICES].split(","))
        return [name for name in dict.fromkeys(names) if name not in {"", "-1"}]
    command = ["nvidia-smi", "--query-gpu=index", "--format=csv,noheader"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_LIST_TIMEOUT_S, check=True)  # noqa: S603
    except (OSError, subprocess.SubprocessError):
        return []
    return done.stdout.split()


def parse_size(text: str) -> int:
    """Read a number as vLLM does: 1k is 1,000, 1K is 1,024 and 25.6k is 25,600. Raises ValueError."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([kmgtKMGT])", text.strip())
    if match is None:
        return int(text)
    number, suffix = match.groups()
    power = 1 + "kmgt".index(suffix.lower())
    return int(Decimal(number) * 1000**power) if suffix.islower() else int(number) << 10 * power


def parse_context_length(text: str) -> int:
    """Read a value of --max-model-len. Raises ValueError."""
    return LONGEST_THAT_FITS if text.strip().lower() == "auto" else parse_size(text)


def num_ranks(args: Sequence[str]) -> int:
    """Return the number of GPUs that one verifier needs. An invalid size is left for vLLM to report."""
    ranks = 1
    for names in (("--tensor-parallel-size", "-tp"), ("--prefill-context-parallel-size", "-pcp")):
        size = _value_of(args, names) or ""
        ranks *= max(1, int(size)) if size.isdecimal() else 1
    return ranks


def num_processes(args: Sequence[str]) -> int:
    """A single rank runs in the verifier's process. Several ranks have a process each."""
    ranks = num_ranks(args)
    return 1 if ranks == 1 else 1 + ranks


def gpus_of(gpus: Sequence[str], devices: Collection[str]) -> list[str]:
    """Return the GPUs that torch devices such as cuda:1 stand for."""
    indices = {device.partition(":")[2] or "0" for device in devices if device.startswith("cuda")}
    return [gpu for index, gpu in enumerate(gpus) if str(index) in indices]


def spare_device(gpus: Sequence[str], verifiers: int, args: Sequence[str]) -> str | None:
    """Return the last GPU as a torch device, if the verifiers do not need it."""
    places_itself = _value_of(args, (*_OTHER_HOSTS, "--device-ids")) is not None
    return f"cuda:{len(gpus) - 1}" if len(gpus) > verifiers * num_ranks(args) and not places_itself else None


def configures_head(args: Sequence[str]) -> bool:
    """Whether there is a --speculative-config in any spelling, or a shorthand for its method or model."""
    keys = [arg.partition(".")[0] for arg in args]
    return _value_of(keys, ("--speculative-config", "-sc", "--spec-method", "--spec-model")) is not None


def divide_gpus(gpus: Sequence[str], verifiers: int, args: Sequence[str], draft_devices: Collection[str]) -> list[str]:
    """Return each verifier's CUDA_VISIBLE_DEVICES, or nothing if a single verifier may see all GPUs.

    The GPUs of draft workers are left out if enough others remain. Raises InvalidRequest if there are too few.
    """
    if verifiers == 1 and (not gpus or _value_of(args, _OTHER_HOSTS) is not None):
        return []  # only vLLM can tell
    ranks = num_ranks(args)
    needed = verifiers * ranks
    if len(gpus) < needed:
        raise InvalidRequest(
            "GPUs",
            expected=f"{needed} for vLLM ({verifiers} verifier{'s' * (verifiers > 1)} × {ranks})",
            got=len(gpus),
            hint=f"lower --verifiers or --tensor-parallel-size, or list the GPUs in {VISIBLE_DEVICES}",
        )
    free = [gpu for gpu in gpus if gpu not in gpus_of(gpus, draft_devices)]
    if len(free) < needed:
        if _value_of(args, _MEMORY_LIMITS) is None:
            raise InvalidRequest(
                "GPUs",
                expected=f"{needed} for vLLM besides the draft workers'",
                got=len(free),
                hint="keep the draft workers on the CPU, or leave them room: -- --gpu-memory-utilization=0.7",
            )
        free = list(gpus)
    if verifiers == 1 and len(free) == len(gpus):
        return []
    share = len(free) // verifiers  # vLLM uses the first ones of its share
    return [",".join(free[index * share : (index + 1) * share]) for index in range(verifiers)]


def _value_of(args: Sequence[str], names: Collection[str]) -> str | None:
    """Return an argument's last value. Like vLLM's parser, this accepts underscores and abbreviations."""
    found = None
    for arg, following in zip(args, [*args[1:], ""], strict=False):
        key, equals, value = arg.partition("=")
        key = key.replace("_", "-")
        if key in names or (key.startswith("--") and key != "--" and any(name.startswith(key) for name in names)):
            found = value if equals else following
    return found
