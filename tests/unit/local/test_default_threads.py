"""Default thread counts follow the cores and the models' sizes, in a local cluster and in a worker of its own."""

import pytest
import torch
from paceline.common.runtime.machine.cores import usable_cores
from paceline.engine.loader.resolver import LocalModel
from paceline.engine.threads import set_threads
from paceline.local.catalogue import GENERAL_DRAFT
from paceline.local.spec import ClusterSpec, Configurations
from paceline.local.threads import ThreadBudget, model_limits

from tests.unit.local.test_auto_draft import SMOLLM3, write_model


@pytest.fixture
def models(tmp_path):
    shapes = {"large": SMOLLM3, "demo": GENERAL_DRAFT.shape}
    for name, shape in shapes.items():
        write_model(tmp_path / name, shape)
    return {name: LocalModel(tmp_path / name, name) for name in shapes}


def on_64_cores(models, **options):
    spec = ClusterSpec(**{"model": "large", "draft_model": "demo", **options})
    limits = model_limits(Configurations(spec).engines(), models)
    return Configurations(spec, ThreadBudget(limits, cores=64, logical_cpus=128))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "1 verifier × 64 threads, 1 draft × 8 threads"),
        ({"verifiers": 3, "drafts": 16}, "3 verifier × 21 threads, 16 draft × 4 threads"),
        ({"draft_model": "self"}, "1 verifier × 64 threads, 1 draft × 64 threads"),
        ({"model": "demo", "draft_model": None}, "1 verifier × 8 threads, 1 draft × 8 threads"),
        ({"threads": 100}, "1 verifier × 100 threads, 1 draft × 100 threads"),
        ({"settings": ("draft.engine.threads=20",)}, "1 verifier × 64 threads, 1 draft × 20 threads"),
    ],
)
def test_a_cluster_fits_its_threads_to_the_models(models, options, expected):
    assert on_64_cores(models, **options).cpu_allocation() == f"64 of 128 CPUs, shared: {expected}"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        pytest.param({"model": "demo"}, "auto", id="spare physical cores"),
        pytest.param({}, "never", id="only hyperthreads are spare"),
        pytest.param({"threads": 100}, "auto", id="the router sees for itself that the CPUs are shared"),
        pytest.param({"settings": ("verifier.engine.device=cuda",)}, "auto", id="the target is on a GPU"),
        pytest.param({"engine": "vllm"}, "auto", id="vLLM has cores of its own"),
        pytest.param({"settings": ("router.draft_ahead=always",)}, "always", id="the user chose"),
    ],
)
def test_steps_overlap_unless_they_would_share_physical_cores(models, options, expected):
    assert on_64_cores(models, **options).of("router", {}).draft_ahead == expected


@pytest.mark.parametrize(
    ("requested", "variable", "expected"), [(None, "", min(8, usable_cores())), (9, "", 9), (None, "12", 12)]
)
def test_a_worker_lowers_only_a_count_that_nobody_chose(models, requested, variable, expected, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", variable)
    monkeypatch.delenv("MKL_NUM_THREADS", raising=False)
    before = torch.get_num_threads()
    torch.set_num_threads(12)
    try:
        set_threads(requested, models["demo"])
        assert torch.get_num_threads() == expected
    finally:
        torch.set_num_threads(before)
