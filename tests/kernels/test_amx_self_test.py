"""The AMX self-test, and the fallback when it fails."""

import ctypes
import errno
import itertools
import sys
from types import SimpleNamespace

import pytest
import torch
from paceline.engine.backends.cpu import amx, amx_self_test, native, openmp
from paceline.engine.backends.cpu.backend import CpuBackend
from paceline.engine.backends.cpu.variants import runnable
from paceline.engine.backends.interface import MATMUL_ENV, FallbackReason
from paceline.engine.backends.registry import BackendChoice
from paceline.engine.layers.block_formats import FORMATS

from tests.kernels import amx_model, driving

pytestmark = [
    pytest.mark.multithreaded,
    pytest.mark.skipif(bool(driving.lacking_here()), reason=driving.lacking_here()),
]
XEON = runnable(amx_model.VARIANT.cpu_flags, "x86_64")


def choose(report, candidates=XEON, library=None):
    def load(variant):
        return (library or amx_model.library()) if variant.name == "amx" else amx_model.vector_kernels().library

    return native.choose(candidates, torch.bfloat16, load, lambda _: report)


def test_the_model_passes_in_a_child_process():
    command = amx.self_test_command(openmp.shared_runtime(), amx_model.library())
    report = amx.run_self_test((*command, "32", "32"))
    assert (report.failure, len(report.min_rows)) == ("", len(FORMATS))


def test_the_child_uses_the_kernels_struct():
    assert amx_self_test.Linear._fields_ == native.LinearArguments._fields_


def test_another_order_of_additions_is_a_wrong_result():
    assert amx_self_test.check_results(amx_model.vector_kernels().library) == "bfloat16 or int8 weights"


def test_one_wrong_bit_in_a_block_format_is_found():
    library, min_rows = amx_model.library(), {}
    library.paceline_amx_request_permission()

    def product(x, linear, residual, out, *sizes):
        library.paceline_product_bfloat16(x, linear, residual, out, *sizes)
        ctypes.c_uint8.from_buffer(out).value ^= min_rows.get(2, 0)

    faulty = SimpleNamespace(
        paceline_product_bfloat16=product,
        paceline_amx_set_min_rows=min_rows.__setitem__,
        paceline_amx_block_formats=library.paceline_amx_block_formats,
    )
    assert amx_self_test.check_results(faulty) == "block format 2"


@pytest.mark.parametrize(
    ("child", "timeout_s", "reason"),
    [
        ("import signal; signal.raise_signal(signal.SIGKILL)", 60, "it crashed (Killed)"),
        ("import signal; signal.pause()", 0.05, "no result within 0.05 s"),
        ("raise SystemExit('wrong results')", 60, "self-test failed: wrong results"),
        ("raise SystemExit(3)", 60, "exit status 3"),
        ("print([])", 60, "unreadable output"),
        ("""print('{"slow": true, "min_rows": []}')""", 60, "much slower than AVX-512"),
    ],
)
def test_a_failure_falls_back_with_its_reason(child, timeout_s, reason):
    kernels = choose(amx.run_self_test((sys.executable, "-S", "-c", child), timeout_s))
    warning = BackendChoice(CpuBackend(kernels), None, torch.device("cpu")).warning
    assert warning.startswith("falling back to cpu, variant avx512bf16")
    assert reason in warning


def test_a_failed_build_or_a_refused_permission_falls_back():
    refusing = SimpleNamespace(paceline_amx_request_permission=lambda: errno.ENOSPC)
    for library, reason in [(FallbackReason("cannot build", ""), "cannot build"), (refusing, "does not permit AMX")]:
        kernels = choose(amx.Report(), library=library)
        assert kernels.variant.name == "avx512bf16"
        assert reason in kernels.fallback.why


def test_amx_is_preferred_unless_torch_multiplies(monkeypatch):
    assert choose(amx.Report()).variant.name == "amx"
    monkeypatch.setenv(MATMUL_ENV, "torch")
    kernels = choose(amx.Report())
    assert (kernels.variant.name, kernels.fallback) == ("avx512bf16", None)


def test_a_required_class_never_changes():
    assert choose(amx.Report(slow=True), XEON[:1]).variant.name == "amx"
    assert isinstance(choose(amx.Report("wrong results"), XEON[:1]), FallbackReason)


def test_noise_does_not_change_the_verdict_on_speed():
    assert not amx_self_test.is_clearly_slower(itertools.cycle([50.0] * 99 + [1.5]).__next__, lambda: 1.0)
    assert amx_self_test.is_clearly_slower(lambda: 3.0, itertools.cycle([50.0] * 3 + [1.0]).__next__)


@pytest.mark.parametrize(("tiles_s", "min_rows"), [(1, 4), (7.9, 16), (20, 32), (64, 0)])
def test_block_formats_use_tiles_only_where_they_clearly_win(tiles_s, min_rows):
    assert amx_self_test.min_winning_rows(lambda rows, tiles: tiles_s if tiles else rows) == min_rows
