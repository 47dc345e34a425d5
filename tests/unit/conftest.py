import pytest
from huggingface_hub import constants

from tests.unit.local.gpu_kit import Machine, install_vllm


@pytest.fixture
def bare_machine(tmp_path, monkeypatch):
    for name in ("CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "LD_LIBRARY_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))  # the variable is read on import
    return Machine(tmp_path)


@pytest.fixture
def machine(bare_machine, tmp_path, monkeypatch):
    install_vllm(tmp_path, monkeypatch)
    return bare_machine
