"""Validation of a drafter's config.json, and the draft vocabulary."""

import dataclasses
from typing import Any

import pytest
import torch
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.drafters.hidden.config import HiddenConfig, default_layer_ids
from paceline.drafters.hidden.vocabulary import DraftVocabulary

from tests.unit.drafters.hidden_kit import CONFIG, dflash


@pytest.mark.parametrize(
    "config", [CONFIG, dflash(), dataclasses.replace(CONFIG, target_fingerprint="ab", markov_rank=3)]
)
def test_config_round_trips_through_json(config: HiddenConfig) -> None:
    assert HiddenConfig.from_json(config.to_json()) == config


def test_layer_ids_use_the_numbering_of_speculators() -> None:
    assert CONFIG.target_layer_ids == (-1, 1, 3)
    assert CONFIG.to_json()["aux_hidden_state_layer_ids"] == [0, 2, 4]


def test_without_sample_from_anchor_a_block_drafts_one_token_fewer() -> None:
    assert (CONFIG.draft_tokens, CONFIG.first_row) == (4, 0)
    assert (dflash().draft_tokens, dflash().first_row) == (3, 1)


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"draft_vocab_size": 65}, "draft_vocab_size"),
        ({"num_key_value_heads": 3}, "num_attention_heads"),
        ({"target_layer_ids": (1, 1)}, "target_layer_ids"),
        ({"target_layer_ids": ()}, "target_layer_ids"),
        ({"mask_token_id": 64}, "mask_token_id"),
        ({"markov_rank": 0}, "confidence_head_with_markov"),
        ({"drafter": "eagle3"}, "speculators_model_type"),
        ({"block_size": 1, "sample_from_anchor": False}, "block_size"),
    ],
)
def test_invalid_shapes_are_refused_by_name(change: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidRequest) as refused:
        dataclasses.replace(CONFIG, **change)
    assert refused.value.field == field


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"speculators_model_type": "eagle3"}, "speculators_model_type"),
        ({"markov_head_type": "rnn"}, "markov_head_type"),
        ({"target_hidden_size": 77}, "target_hidden_size"),
    ],
)
def test_unsupported_variants_are_refused_by_name(change: dict[str, Any], field: str) -> None:
    with pytest.raises(Unsupported) as refused:
        HiddenConfig.from_json(CONFIG.to_json() | change)
    assert refused.value.field == field


def test_windows_and_scaled_rotary_embeddings_are_refused() -> None:
    data = CONFIG.to_json()
    layer = data["transformer_layer_config"]
    with pytest.raises(Unsupported, match="use_sliding_window"):
        HiddenConfig.from_json(data | {"transformer_layer_config": layer | {"use_sliding_window": True}})
    with pytest.raises(Unsupported, match="layer_types"):
        HiddenConfig.from_json(data | {"transformer_layer_config": layer | {"layer_types": ["sliding_attention"] * 2}})
    scaled = {"rope_type": "llama3", "rope_theta": 1e4}
    with pytest.raises(Unsupported, match="rope_parameters"):
        HiddenConfig.from_json(data | {"transformer_layer_config": layer | {"rope_parameters": scaled}})


@pytest.mark.parametrize(
    "change",
    [
        {"rope_scaling": {"type": "linear", "factor": 2.0}},  # transformers' older form
        {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 0.5}},
        {"partial_rotary_factor": 0.5},
    ],
)
def test_unsupported_rope_is_refused_in_every_spelling(change: dict[str, Any]) -> None:
    data = CONFIG.to_json()
    with pytest.raises(Unsupported, match="rope_parameters"):
        HiddenConfig.from_json(data | {"transformer_layer_config": data["transformer_layer_config"] | change})


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("block_size", "four"),
        ("block_size", 4.5),
        ("mask_token_id", [5]),
        ("sample_from_anchor", "yes"),
        ("aux_hidden_state_layer_ids", 3),
        ("aux_hidden_state_layer_ids", [0, "two"]),
        ("transformer_layer_config", []),
        ("speculators_config", "dspark"),
        ("paceline", 1),
    ],
)
def test_fields_of_the_wrong_type_are_named(field: str, value: object) -> None:
    with pytest.raises(InvalidRequest) as refused:
        HiddenConfig.from_json(CONFIG.to_json() | {field: value})
    assert refused.value.field == field


def test_a_missing_field_is_named() -> None:
    with pytest.raises(InvalidRequest, match="mask_token_id"):
        HiddenConfig.from_json(CONFIG.to_json() | {"mask_token_id": None})


def test_default_layers_match_deepspec_and_always_increase() -> None:
    assert default_layer_ids(36) == (1, 9, 17, 25, 33)
    for layers in range(1, 40):
        spread = default_layer_ids(layers)
        assert list(spread) == sorted(set(spread))
        assert 0 <= spread[0] <= spread[-1] < layers


def test_vocabulary_maps_agree_and_round_trip() -> None:
    counts = torch.tensor([0, 9, 3, 9, 0, 1])
    vocabulary = DraftVocabulary.by_frequency(counts, 3)
    assert vocabulary.target_ids.tolist() == [1, 2, 3]
    assert vocabulary.draft_ids.tolist() == [-1, 0, 1, 2, -1, -1]
    assert vocabulary.t2d().tolist() == [False, True, True, True, False, False]
    again = DraftVocabulary.from_d2t(vocabulary.d2t(), 6)
    assert again.target_ids.tolist() == vocabulary.target_ids.tolist()
    with pytest.raises(InvalidRequest, match="d2t"):
        DraftVocabulary(torch.tensor([3, 3]), 6)
