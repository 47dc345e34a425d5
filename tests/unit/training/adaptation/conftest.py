import pytest
import torch
from paceline.engine.backends.cpu import native


@pytest.fixture(autouse=True)
def own_home(tmp_path, monkeypatch):
    for dtype in (torch.float32, torch.bfloat16):  # so that they are not compiled again in the new folder
        native.find(dtype, torch.device("cpu"))
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
