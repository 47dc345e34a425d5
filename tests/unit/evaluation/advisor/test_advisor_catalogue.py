"""The advisor's tables of drafters and GPUs."""

from pathlib import Path

import pytest
from paceline.engine.loader.hub.ids import HubId
from paceline.local.catalogue import published_drafters, siblings

SMOL = ["SmolLM2-135M-Instruct", "SmolLM2-360M-Instruct"]
LLAMA = ["Llama-3.2-1B-Instruct", "Llama-3.2-3B-Instruct"]
QWEN3 = ["Qwen3-0.6B", "Qwen3-1.7B"]


@pytest.mark.parametrize(
    ("model", "names"),
    [
        ("HuggingFaceTB/SmolLM2-1.7B-Instruct", SMOL),
        ("HuggingFaceTB/SmolLM2-1.7B-Instruct@refs/pr/3", SMOL),
        ("HuggingFaceTB/SmolLM2-1.7B-Instruct-GGUF:Q4_K_M@main", SMOL),
        ("HuggingFaceTB/SmolLM2-360M-Instruct", SMOL[:1]),
        ("HuggingFaceTB/SmolLM2-360M", ["SmolLM2-135M"]),
        ("/models/SmolLM2-1.7B-Instruct/", SMOL),
        ("/hub/models--Qwen--Qwen3-8B/snapshots/0123abc", QWEN3),
        ("models/smollm2-1.7b-instruct-q4_k_m.gguf", SMOL),
        ("Meta-Llama-3.1-70B-Instruct-Q8_0-00001-of-00002.gguf", LLAMA),
        ("meta-llama/Llama-3.2-3B-Instruct", LLAMA[:1]),
        ("Qwen/Qwen2.5-7B-Instruct", ["Qwen2.5-0.5B-Instruct", "Qwen2.5-1.5B-Instruct"]),
        ("Qwen/Qwen3-30B-A3B", QWEN3),
        ("Qwen_Qwen3-8B-Q4_0.gguf", QWEN3),
        ("Qwen/Qwen3-1.7B-Base", ["Qwen3-0.6B-Base"]),
        ("google/gemma-2-9b-it", ["gemma-2-2b-it"]),
        ("google/gemma-3-27b-pt", ["gemma-3-270m", "gemma-3-1b-pt"]),
    ],
)
def test_smaller_models_of_the_family_are_suggested(model: str, names: list[str]) -> None:
    found = siblings(model)
    assert [one.name for one in found] == names
    for one in found:
        assert one.model == "demo" if one.name == SMOL[0] else HubId.parse(one.model).repository.endswith(one.name)
        assert one.source.startswith("https://")
        assert one not in siblings(one.model)


@pytest.mark.parametrize(
    "model",
    [
        "demo",
        "Qwen/Qwen3-8B@layers=2",
        "Qwen/Qwen3.5-9B",
        "meta-llama/Meta-Llama-3-8B-Instruct",
        "deepseek-ai/DeepSeek-R1-0528-Qwen3-8B",
        "google/gemma-2b-it",
        "/models/Qwen3-8B/other",
        "fake",
    ],
)
def test_nothing_is_suggested_for_the_smallest_or_an_unknown_model(model: str) -> None:
    assert siblings(model) == published_drafters(model) == []


def test_published_drafters_are_for_exactly_the_target(tmp_path: Path) -> None:
    found = published_drafters("Qwen/Qwen3-8B")
    assert {one.kind for one in found} == {"dspark", "dflash", "eagle3"}
    assert len({one.model for one in found}) == len(found)
    assert all(HubId.parse(one.model) and one.source.startswith("https://") for one in found)
    assert published_drafters(str(tmp_path / "Qwen3-8B")) == found
    assert published_drafters("Qwen/Qwen3-8B-Base") == published_drafters("someone/Qwen3-8B") == []
