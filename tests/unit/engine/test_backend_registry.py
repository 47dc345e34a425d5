"""Backend selection, and how it is reported."""

import pytest
import torch
from paceline.common.types.errors import Unsupported
from paceline.engine.backends.cpu import native
from paceline.engine.backends.registry import select_backend

CPU = torch.device("cpu")


@pytest.fixture
def kernels():
    return native.kernels(torch.float32, CPU) or pytest.skip("no native kernels on this machine")


def test_cpu_kernels_are_preferred(kernels):
    choice = select_backend(torch.float32, CPU)
    assert str(choice) == f"cpu, variant {kernels.variant.name}"
    assert choice.warning is None


def test_a_fallback_gives_its_reason(monkeypatch):
    monkeypatch.setenv("PACELINE_KERNELS", "torch")
    choice = select_backend(torch.float32, CPU)
    assert str(choice) == "torch (PACELINE_KERNELS=torch disables the CPU kernels)"
    assert choice.warning.endswith("unset PACELINE_KERNELS")
    with pytest.raises(Unsupported, match="not available: PACELINE_KERNELS=torch"):
        select_backend(torch.float32, CPU, "portable")


def test_other_devices_use_torch_without_a_warning():
    choice = select_backend(torch.bfloat16, torch.device("meta"))
    assert choice.backend.name == "torch"
    assert choice.warning is None


@pytest.mark.usefixtures("kernels")
def test_heads_too_wide_for_the_kernels_use_torch():
    assert select_backend(torch.float32, CPU, head_dim=native.MAX_KEY_DIM).fallback is None
    choice = select_backend(torch.float32, CPU, head_dim=native.MAX_KEY_DIM + 2)
    assert choice.backend.name == "torch"
    assert "head dimensions up to 1024" in str(choice)
