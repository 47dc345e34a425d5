"""Selects a backend. Implementations are imported lazily, so that one may depend on packages that are not installed."""

from collections.abc import Callable
from dataclasses import dataclass

import torch

from paceline.common.types.errors import Unsupported, quoted
from paceline.engine.backends.interface import AUTO, FallbackReason, KernelBackend


def _cpu(dtype: torch.dtype, device: torch.device, numerics: str) -> KernelBackend | FallbackReason:
    from paceline.engine.backends.cpu import backend  # noqa: PLC0415

    return backend.create(dtype, device, numerics)


def _torch(dtype: torch.dtype, device: torch.device, _numerics: str) -> KernelBackend:
    from paceline.engine.backends.torch.backend import TorchBackend  # noqa: PLC0415

    return TorchBackend(dtype, device)


# In order of preference. The last one is always available.
BACKENDS: dict[str, Callable[[torch.dtype, torch.device, str], KernelBackend | FallbackReason]] = {
    "cpu": _cpu,
    "torch": _torch,
}


@dataclass(frozen=True, slots=True)
class BackendChoice:
    backend: KernelBackend
    fallback: FallbackReason | None
    device: torch.device

    def __str__(self) -> str:
        return self.backend.name + (f" ({' '.join(self.fallback.why.split())})" if self.fallback else "")

    @property
    def warning(self) -> str | None:
        """A message for the user if a CPU has to run without its best kernels."""
        if self.backend.fallback is not None:
            return f"falling back to {self.backend.name}, which has another numerics class: {self.backend.fallback}"
        if self.fallback is None or self.device.type != "cpu":
            return None
        return f"falling back to the torch backend, which is several times slower than the CPU kernels: {self.fallback}"


def select_backend(
    dtype: torch.dtype, device: torch.device, numerics: str = AUTO, *, head_dim: int = 0
) -> BackendChoice:
    """Return the first backend that is available and supports ``head_dim``.

    Raises InvalidRequest for an unknown ``numerics``, and Unsupported if it names kernels that are unavailable.
    """
    fallback = None
    for name, create in BACKENDS.items():
        backend = create(dtype, device, numerics)
        if isinstance(backend, FallbackReason):
            if numerics != AUTO:
                problem = f"{quoted(numerics)} is not available: {backend.why}"
                raise Unsupported("numerics", problem=problem, hint=backend.hint)
            fallback = backend
        elif head_dim > backend.max_head_dim:
            why = f"the {name} backend supports head dimensions up to {backend.max_head_dim}, not {head_dim}"
            fallback = FallbackReason(why, "use another model")
        else:
            return BackendChoice(backend, fallback, device)
    raise AssertionError(fallback)


def cpu_variants() -> dict[str, str]:
    """Map the kernel variants that this processor supports to their numerics, whichever backend is in use."""
    from paceline.engine.backends.cpu import native  # noqa: PLC0415

    return {variant.name: variant.numerics for variant in native.variants()}
