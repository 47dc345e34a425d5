"""Workers start from a local folder while the hub is off and its cache is empty."""

import os
import subprocess
import sys

import pytest

from tests.support.waiting import PATIENCE_S
from tests.vllm.kit import save_tiny

VERIFIER = """
from paceline.engine.loader.resolver import LocalModel
from paceline.vllm_adapter import loading
from tests.vllm.kit import verifier_config
loading.start(verifier_config(folder), LocalModel(folder, "tiny")).close()
"""
DRAFT = """
from tests.vllm.test_draft_model import load
load(folder)
"""


@pytest.mark.parametrize("start", [VERIFIER, DRAFT], ids=["verifier", "draft"])
def test_a_worker_starts_offline(tmp_path, start):
    """The hub's client reads its variables on import, so this needs a process of its own."""
    save_tiny(tmp_path / "model")
    program = f"import pathlib, sys\nfolder = pathlib.Path(sys.argv[1])\n{start}"
    empty = str(tmp_path / "hub")
    offline = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HOME": empty, "HF_HUB_CACHE": empty}
    command = [sys.executable, "-c", program, str(tmp_path / "model")]
    result = subprocess.run(command, env=offline, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert result.returncode == 0, result.stderr[-3000:]
