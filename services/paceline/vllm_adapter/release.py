"""The supported vLLM releases. This module imports neither vLLM nor torch."""

import os
from importlib import metadata

from paceline.common.types.errors import Described, InvalidRequest

SUPPORTED_RELEASES = ("0.35.0", "0.36.0")
TRIAL_VARIABLE = "PACELINE_TRY_VLLM"  # names one more release, so that `make vllm` can test it
INSTALL_HINT = "install Paceline with its `vllm` extra"


def installed_release() -> str | None:
    try:
        return metadata.version("vllm")
    except metadata.PackageNotFoundError:
        return None


def is_supported(release: str) -> bool:
    """A release on trial counts, and so do local builds such as 0.35.0+cu129."""
    return release.partition("+")[0] in (*SUPPORTED_RELEASES, os.environ.get(TRIAL_VARIABLE))


def require_supported(release: str | None) -> None:
    """Raise InvalidRequest unless ``release`` is supported."""
    expected = f"vLLM {' or '.join(SUPPORTED_RELEASES)}"
    if release is None:
        raise InvalidRequest("engine", expected=expected, got=Described("no vLLM"), hint=INSTALL_HINT)
    if not is_supported(release):
        hint = f"Paceline uses vLLM's internals, which change between releases; {INSTALL_HINT}"
        raise InvalidRequest("engine", expected=expected, got=Described(f"vLLM {release}"), hint=hint)
