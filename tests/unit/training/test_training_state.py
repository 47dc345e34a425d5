"""The saved state of a training run."""

import pickle
import zipfile
from pathlib import Path

import torch
from paceline.training import state


def relocate(path: Path, device: str) -> None:
    """Rewrite a file of ``torch.save`` as if its tensors had been on ``device``."""

    def pickled(text: str) -> bytes:
        return pickle.BINUNICODE + len(text).to_bytes(4, "little") + text.encode()

    with zipfile.ZipFile(path) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    (index,) = (name for name in members if name.endswith("/data.pkl"))
    assert pickled("cpu") in members[index]
    members[index] = members[index].replace(pickled("cpu"), pickled(device))
    with zipfile.ZipFile(path, "w") as archive:
        for name, content in members.items():
            archive.writestr(name, content)


def test_a_state_saved_on_a_gpu_loads_into_host_memory(tmp_path: Path) -> None:
    weight, moment = torch.arange(4.0), torch.ones(4)
    state.save(tmp_path, state.TrainingState(3, 1.0, {"weight": weight}, {"state": {0: {"exp_avg": moment}}}, [8]))
    relocate(tmp_path / state.STATE_FILE, "cuda:3")
    loaded = state.load(tmp_path)
    torch.testing.assert_close(loaded.weights["weight"], weight)  # also compares the devices
    torch.testing.assert_close(loaded.optimiser["state"][0]["exp_avg"], moment)
