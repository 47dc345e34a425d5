"""The supported vLLM release. This module imports neither vLLM nor torch."""

from __future__ import annotations

from importlib import metadata

from paceline.types.errors import InvalidRequest

SUPPORTED_RELEASE = "0.35.0"
INSTALL_HINT = "install Paceline with its `vllm` extra"


def installed_release() -> str | None:
    try:
        return metadata.version("vllm")
    except metadata.PackageNotFoundError:
        return None


def require_supported(release: str | None) -> None:
    """Raise InvalidRequest unless ``release`` is the supported one. Local builds such as 0.35.0+cu129 count."""
    if release is None:
        raise InvalidRequest("engine", expected=f"vLLM {SUPPORTED_RELEASE}", got="no vLLM", hint=INSTALL_HINT)
    if release.partition("+")[0] != SUPPORTED_RELEASE:
        hint = f"Paceline uses vLLM's internals, which change between releases; {INSTALL_HINT}"
        raise InvalidRequest("engine", expected=f"vLLM {SUPPORTED_RELEASE}", got=f"vLLM {release}", hint=hint)
