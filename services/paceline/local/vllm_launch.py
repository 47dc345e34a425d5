"""Reads what a local cluster must know from vLLM's arguments. Imports neither vLLM nor torch."""

import json
import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from decimal import Decimal

from paceline.common.types.errors import InvalidRequest

LONGEST_THAT_FITS = -1  # as a context length


def runs_on_cpu(release: str | None) -> bool:
    return os.environ.get("VLLM_TARGET_DEVICE") == "cpu" or (release or "").endswith("+cpu")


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


def context_length(args: Sequence[str]) -> int | None:
    """Return the length, unless vLLM chooses it. This and the next four raise InvalidRequest for a wrong value."""
    if (value_of(args, "--max-model-len") or "").lower() in {"auto", str(LONGEST_THAT_FITS)}:
        return None
    return _positive(args, parse_size, "--max-model-len")


def max_num_seqs(args: Sequence[str]) -> int | None:
    return _positive(args, parse_size, "--max-num-seqs")


def max_num_batched_tokens(args: Sequence[str]) -> int | None:
    return _positive(args, parse_size, "--max-num-batched-tokens")


def kv_cache_bytes(args: Sequence[str]) -> int | None:
    return _positive(args, parse_size, "--kv-cache-memory-bytes")


def utilization(args: Sequence[str]) -> float | None:
    share = _positive(args, float, "--gpu-memory-utilization", "--device-memory-utilization")
    if share is not None and share > 1:
        raise InvalidRequest("--gpu-memory-utilization", expected="a share of at most 1", got=share)
    return share


def _positive[Number: (int, float)](args: Sequence[str], parse: Callable[[str], Number], *names: str) -> Number | None:
    if (text := value_of(args, *names)) is None:
        return None
    with suppress(ValueError):
        if (value := parse(text)) > 0:
            return value
    raise InvalidRequest(names[0], expected="a positive number", got=text)


def tensor_parallel_size(args: Sequence[str]) -> int:
    return _parallel_size(args, "--tensor-parallel-size", "-tp")


def num_ranks(args: Sequence[str]) -> int:
    """Return the number of GPUs that one verifier needs."""
    return tensor_parallel_size(args) * _parallel_size(args, "--prefill-context-parallel-size", "-pcp")


def _parallel_size(args: Sequence[str], *names: str) -> int:
    """An invalid size is left for vLLM to report."""
    size = value_of(args, *names) or ""
    return max(1, int(size)) if size.isdecimal() else 1


def num_processes(args: Sequence[str]) -> int:
    """Count those that load vLLM. A single rank runs in the engine's process, and several have a process each."""
    ranks = num_ranks(args)
    return 1 if ranks == 1 else 1 + ranks


def places_itself(args: Sequence[str]) -> bool:
    """Whether the arguments choose the GPUs, perhaps on other hosts."""
    is_local = value_of(args, "--distributed-executor-backend") in {None, "mp", "uni"}
    return not is_local or is_given(args, "--nnodes", "-n", "--device-ids")


def configures_head(args: Sequence[str]) -> bool:
    """Whether there is a --speculative-config in any spelling, or a shorthand for its method or model."""
    return is_given(args, "--speculative-config", "-sc", "--spec-method", "--spec-model")


def head_model(args: Sequence[str]) -> str:
    """Return the head's own checkpoint, if it has one. An invalid configuration is left for vLLM to report."""
    if (config := value_of(args, "--speculative-config", "-sc")) is None:
        return value_of(args, "--spec-model", "--speculative-config.model", "-sc.model") or ""
    with suppress(ValueError, KeyError, TypeError):
        return str(json.loads(config)["model"] or "")
    return value_of(args, "--spec-model") or ""


def num_draft_tokens(args: Sequence[str]) -> int:
    """Return the draft length that the arguments give a head, or 0. An invalid one is left for vLLM to report."""
    with suppress(ValueError, KeyError, TypeError):
        return max(0, int(json.loads(value_of(args, "--speculative-config", "-sc") or "")["num_speculative_tokens"]))
    count = value_of(args, "--spec-tokens", "-sc.num-speculative-tokens") or ""
    return int(count) if count.isdecimal() else 0


def is_given(args: Sequence[str], *names: str) -> bool:
    """Also finds an argument of which only a field is set, as in --hf-overrides.key=value."""
    return value_of([arg.partition(".")[0] for arg in args], *names) is not None


def value_of(args: Sequence[str], *names: str) -> str | None:
    """Return an argument's last value. Like vLLM's parser, this accepts underscores and abbreviations."""
    found = None
    for arg, following in zip(args, [*args[1:], ""], strict=False):
        key, equals, value = arg.partition("=")
        key = key.replace("_", "-")
        if key in names or (key.startswith("--") and key != "--" and any(name.startswith(key) for name in names)):
            found = value if equals else following
    return found
