"""The estimate of a step on GPUs, and of what drafts gain there."""

from dataclasses import replace

import pytest
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel
from paceline.local.draft_ranking import DraftOption
from paceline.local.gpu.cards import CARDS, card_of
from paceline.local.gpu.inventory import Gpu
from paceline.local.gpu.speedup import head_drafting, model_drafting
from paceline.local.gpu.step_time import GpuModel

from bench.vllm_engine.steps.__main__ import PUBLISHED
from bench.vllm_engine.steps.models import LLAMA_70B, QWEN3_8B, QWEN3_600M
from tests.unit.local.gpu_kit import write_qwen3

H100 = CARDS["h100-sxm"]
TARGET = GpuModel(QWEN3_8B, H100)
SIBLING = DraftOption("", "sibling", QWEN3_600M)


@pytest.mark.parametrize("key", CARDS)
def test_cards_are_in_base_units(key):
    card = CARDS[key]
    assert key == key.lower()
    assert 0.01 < card.memory_bytes / card.bytes_per_s < 0.1  # seconds to read all memory
    assert 100 < card.flops / card.bytes_per_s < 500


@pytest.mark.parametrize(
    ("name", "gibibytes", "key"),
    [
        ("NVIDIA A100-SXM4-80GB", 80, "a100-80gb"),
        ("NVIDIA A100-PCIE-40GB", 40, "a100-40gb"),
        ("NVIDIA A10G", 22, "a10"),
        ("NVIDIA L4", 22, "l4"),
        ("NVIDIA L40S", 45, "l40s"),
        ("NVIDIA H100 80GB HBM3", 80, "h100-sxm"),
        ("NVIDIA RTX A1000", 8, "rtx-4090"),
    ],
)
def test_a_card_is_recognised_by_its_name_or_else_by_its_size(name, gibibytes, key):
    assert card_of(Gpu("0", name, gibibytes << 30)) is CARDS[key]


@pytest.mark.parametrize("published", PUBLISHED, ids=lambda one: one.name)
def test_published_steps_are_within_the_documented_error(published):
    estimate_s = published.model.step_s(published.requests, published.requests * published.context_tokens)
    assert 0.72 < estimate_s / published.step_s < 1


def test_a_step_is_bound_by_memory_and_then_by_arithmetic():
    assert TARGET.step_s(32) == pytest.approx(TARGET.step_s(1), rel=0.01)
    row_s = 2 * 7.57e9 / (0.83 * 989e12)
    assert TARGET.step_s(4096) - TARGET.step_s(2048) == pytest.approx(2048 * row_s, rel=0.01)


def test_a_small_draft_model_spends_most_of_a_batchs_step_on_its_kv_cache():
    draft = GpuModel(QWEN3_600M, H100)
    assert draft.step_s(64, 64 * 1024) - draft.step_s(64) == pytest.approx(7.5e9 / (0.917 * 3350e9), rel=0.01)
    assert draft.step_s(64, 64 * 1024) > 2 * draft.step_s(64)


def test_more_gpus_pay_for_their_all_reduces():
    for card, worst in ((H100, 1.3), (CARDS["l40s"], 1.2)):
        one, four = (GpuModel(LLAMA_70B, card, ranks).step_s(1) for ranks in (1, 4))
        assert one / 4 < four < worst * one / 4
    over_pcie = GpuModel(LLAMA_70B, CARDS["l40s"], 4)
    assert over_pcie.step_s(64) > 2 * over_pcie.step_s(1)


@pytest.mark.parametrize(("size", "expected"), [("8B", QWEN3_8B), ("0.6B", QWEN3_600M)])
def test_only_an_untied_embedding_is_left_unread(tmp_path, size, expected):
    write_qwen3(tmp_path, size)
    size = footprint(LocalModel(tmp_path, ""), "bfloat16")
    assert GpuModel(size, H100).step_s(8, 8000) == GpuModel(expected, H100).step_s(8, 8000)
    assert (size.embedding_share > 0.07) == (expected is QWEN3_8B)


def test_drafts_gain_less_with_load_context_waiting_and_rejections():
    waited = model_drafting(TARGET, SIBLING, 7, own_card=None)
    ahead = model_drafting(TARGET, SIBLING, 7, own_card=H100)
    on_slow_card = replace(ahead, drafter=GpuModel(QWEN3_600M, CARDS["l4"]))
    assert head_drafting(TARGET, "dspark").speedup() > ahead.speedup() > waited.speedup() > 1.2 > on_slow_card.speedup()
    assert ahead.speedup(requests=256) < 1.1 < ahead.speedup(requests=16) < ahead.speedup()
    assert ahead.speedup(requests=16, context_tokens=8000) < ahead.speedup(requests=16)
    assert head_drafting(TARGET, "eagle3").speedup(acceptance=0.0) < 1
