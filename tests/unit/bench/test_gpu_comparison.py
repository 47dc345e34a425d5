"""The preflight and the verdicts of `make gpu`."""

import subprocess
import sys
from pathlib import Path

import pytest

from bench.vllm_engine.gpu.__main__ import make_parser
from bench.vllm_engine.gpu.timing import NO_DRAFTS, PLAIN, compare
from bench.vllm_engine.gpu.verdicts import Verdicts, conclude
from bench.vllm_engine.servers import describe_backends
from tests.unit.local.gpu_kit import card, write_nvidia_smi


@pytest.mark.parametrize(("few", "many", "met"), [(96, 960, True), (94, 2000, False), (200, 940, False)])
def test_only_paceline_without_drafts_must_keep_up_and_in_every_case(few, many, met):
    rates = {
        NO_DRAFTS: {"few": few, "many": many},
        "Paceline with model": {"few": 1, "many": 1},
        PLAIN: {"few": 100, "many": 1000},
    }
    assert compare(rates, make_parser().get_default("min_share")) == met


@pytest.mark.parametrize(
    ("verdicts", "printed", "codes"),
    [
        ((True, True), "correctness: passed\nspeed: met", [0, 0]),
        ((True, False), "correctness: passed\nspeed: MISSED", [0, 3]),
        ((False, True), "correctness: FAILED\nspeed: met", [1, 1]),
        ((True, None), "correctness: passed\nspeed: not judged", [0, 3]),
    ],
)
def test_correctness_and_speed_have_separate_verdicts(capsys, verdicts, printed, codes):
    targets = [Verdicts(*verdicts), Verdicts(correct=True, fast=None)]
    assert [conclude(targets, check=True, check_speed=strict) for strict in (False, True)] == codes
    assert printed in capsys.readouterr().out


def test_an_old_driver_is_named_without_any_installed_package(tmp_path):
    write_nvidia_smi(tmp_path, [card(24)], driver="550.54.15")
    command = [sys.executable, "-S", "-c", "from bench.vllm_engine.gpu.preflight import require_gpu; require_gpu()"]
    environment = {"PATH": str(tmp_path), "PYTHONPATH": "services"}
    done = subprocess.run(
        command, cwd=Path(__file__).parents[3], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert "driver 580 or newer, so upgrade from 550.54.15" in done.stderr


def test_a_baseline_without_flashinfer_is_pointed_out(tmp_path):
    (log := tmp_path / "log").write_text(
        "FlashInfer kernels are disabled: x\nUsing FLASH_ATTN attention backend out of"
    )
    assert "FLASH_ATTN; FlashInfer's sampler: no; FlashInfer is disabled" in describe_backends(log)
