"""The numerics class: a hash of everything that can change a logit or a sampled token."""

import hashlib
import json
from importlib.metadata import version

import torch

from paceline.common.types.params import NOTHING_SUPPRESSED, SuppressedTokens
from paceline.engine.grammar import VERSION as GRAMMAR_VERSION
from paceline.engine.hardware import processor
from paceline.engine.interface import EngineInfo
from paceline.engine.sampling.sampler import SAMPLER_VERSION

_CPU_FLAGS = ("avx2", "avx512f", "avx512_bf16", "avx512_fp16", "avx512_vnni", "amx_bf16", "amx_fp16")
# Results that are equal at any thread count take the class of this count. Omitting the count instead would give a new
# class to every verifier of release 0.3.0, and so invalidate all their stored prefixes.
_REFERENCE_THREADS = 2
_SUPPRESSED = "suppressed_tokens"


def device_facts(device: torch.device, *, thread_invariant: bool = False) -> dict[str, str]:
    """Return the machine properties by which torch and its libraries choose kernels."""
    if device.type == "cuda":
        return {"device": "cuda", "device_name": torch.cuda.get_device_name(device), "cuda": str(torch.version.cuda)}
    cpu = processor()
    return {
        "device": device.type,
        "cpu_capability": torch.backends.cpu.get_cpu_capability(),
        "cpu_vendor": cpu.vendor,
        "cpu_flags": " ".join(flag for flag in _CPU_FLAGS if flag in cpu.flags),
        "threads": str(_REFERENCE_THREADS if thread_invariant else torch.get_num_threads()),
    }


def facts(
    *,
    fingerprint: str,
    dtype: torch.dtype,
    device: torch.device | None,
    engine: dict[str, str],
    thread_invariant: bool = False,
    suppressed: SuppressedTokens = NOTHING_SUPPRESSED,
) -> dict[str, str]:
    """Collect the inputs of a numerics class. Without a ``device``, it omits the torch version and the machine."""
    machine: dict[str, str] = {}
    if device is not None:
        machine = {"torch": torch.__version__, **device_facts(device, thread_invariant=thread_invariant)}
    return {
        "weights": fingerprint,
        "dtype": str(dtype).removeprefix("torch."),
        "transformers": version("transformers"),  # avoids the slow import
        "tensor_parallel": "1",
        **engine,
        "sampler": SAMPLER_VERSION,
        "grammar": GRAMMAR_VERSION,
        **({_SUPPRESSED: json.dumps([suppressed.always, suppressed.at_start])} if suppressed else {}),
        **machine,
    }


def numerics_class(facts: dict[str, str]) -> str:
    return hashlib.sha256(json.dumps(facts, sort_keys=True).encode()).hexdigest()[:16]


def prefix_class(info: EngineInfo) -> str:
    """Return the class that keys cached prefixes. Suppressed tokens change the output, but no key or value."""
    if _SUPPRESSED not in info.numerics:
        return info.numerics_class
    return numerics_class({name: value for name, value in info.numerics.items() if name != _SUPPRESSED})
