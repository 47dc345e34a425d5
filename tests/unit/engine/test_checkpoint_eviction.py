"""With the shapes of published models, the checkpoints that save the most work stay."""

import random

import pytest
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.states import StateCapacity
from paceline.engine.kv_cache.windows import WindowCapacity, WindowLimits

from bench.cache.conversation.published import WINDOWED, bytes_read, costs_of
from bench.cache.conversation.weightless import serve, table_for

GIB = 1 << 30


def text(seed, count):
    return tuple(random.Random(seed).choices(range(50_000), k=count))


@pytest.fixture(params=["states", "windows"])
def crowded(request):
    """A table with plenty of KV pages, and room for about six checkpoints."""
    if request.param == "states":
        return BlockTable(1 << 18, states=StateCapacity(sessions=1, checkpoints=6))
    return BlockTable(1 << 18, windows=WindowCapacity(6 * 32, WindowLimits(512, 256), interval_pages=128))


@pytest.mark.parametrize(
    ("name", "gib"), [("Qwen3.5-4B", 2), ("Qwen3.5-4B", 4), ("Qwen3.5-4B", 8), ("Gemma 4 E4B", 1), ("Gemma 4 31B", 5)]
)
def test_a_long_conversation_outlasts_short_requests(name, gib):
    table, history = table_for(name, gib * GIB), text("long", 12_000)
    serve(table, history, text("reasoning", 300))
    for index in range(200):
        serve(table, text(index, 80), text(-index, 8))
    assert serve(table, history[:-3] + text("next", 100)) == 11_984
    table.check_integrity()


@pytest.mark.parametrize("system_tokens", [0, 100, 600])
def test_conversations_of_many_turns_outlast_requests_with_their_system_prompt(crowded, system_tokens):
    system = text("system", system_tokens)
    histories = {"a": system + text("a", 9000), "b": system + text("b", 3000)}
    for turn in range(8):
        for name, history in histories.items():
            histories[name] = history + text(f"{name} {turn}", 300)
            cached = serve(crowded, histories[name], text(turn, 20))
            assert turn == 0 or cached >= len(history) - 2 * PAGE, (turn, name)
        hits = [serve(crowded, system + text(f"{turn} {index}", 300)) for index in range(15)]
    assert sum(hits) >= 0.75 * len(hits) * system_tokens
    crowded.check_integrity()


def test_abandoned_conversations_give_way_to_shorter_active_ones(crowded):
    for index in range(8):
        serve(crowded, text(index, 4000))
    histories = {name: text(name, 1000) for name in "abc"}
    for turn in range(5):
        histories = {name: history + text(f"{name} {turn}", 50) for name, history in histories.items()}
        recomputed = [len(history) - serve(crowded, history) for history in histories.values()]
    assert max(recomputed) < 50 + 2 * PAGE


def test_a_new_chat_is_cached_at_once_beside_longer_ones(crowded):
    for index in range(8):
        serve(crowded, text(index, 4000))
    serve(crowded, text("chat", 330), text("reasoning", 100))
    assert serve(crowded, text("chat", 330) + text("next", 50)) == 320


@pytest.mark.parametrize("name", WINDOWED)
def test_another_question_about_a_document_is_a_cache_hit(name):
    table, document = table_for(name, 8 * GIB), text("document", 5008)
    serve(table, document + text(1, 450), text(2, 40))
    assert serve(table, document + text(3, 450)) == len(document)


@pytest.mark.parametrize("name", WINDOWED)
def test_a_long_request_touches_little_more_than_its_layers_read(name):
    table, costs = table_for(name, 64 * GIB), costs_of(name)
    serve(table, text(0, 31_800), text(1, 200))
    pool = table.windows.checkpoints
    window_bytes = (len(pool.slots) - len(pool._untouched)) * PAGE * costs.window_token_bytes
    assert 1 < (32_000 * costs.token_bytes + window_bytes) / bytes_read(name, 32_000) <= 1.25
