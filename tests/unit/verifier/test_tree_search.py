"""A step that is launched ahead takes the same drafts on the device as the host later attributes to it."""

import random

import pytest
import torch
from paceline.vllm_adapter.launch_timing import MARGIN_S, MAX_DELAY_S, NUM_RECENT_STEPS, LaunchTiming
from paceline.vllm_adapter.step_inputs import PlacedDraft
from paceline.vllm_adapter.tree_search import make_table, write_drafts

from bench.vllm_engine.agents.device import as_characters, look_up
from tests.unit.verifier.verifier_kit import paths

VOCAB = 10
FILLER = VOCAB - 1
HEAD_TOKEN = 7
WIDTH = 3
CONTEXT = 6


def test_the_device_and_the_host_choose_the_same_branch():
    rng = random.Random(0)
    slots = rng.sample(range(600), 500)
    texts = torch.tensor([rng.choices((0, 1), k=CONTEXT) for _ in range(600)], dtype=torch.int32)
    lengths = torch.tensor(rng.choices(range(3, CONTEXT + 1), k=600), dtype=torch.int32)
    placed = []
    for _ in slots:
        tree = [rng.choices((0, 1, VOCAB, 2**31), (9, 9, 1, 1), k=rng.randrange(8)) for _ in range(rng.randrange(6))]
        placed.append(
            PlacedDraft(rng.choice([2, 3]), paths(*tree).tokens, *map(rng.randrange, (5, 3)), rng.randint(1, 2))
        )
    drafts = torch.full((600, WIDTH), HEAD_TOKEN)
    write_drafts(torch.from_numpy(make_table(slots, placed)), texts, lengths, drafts, VOCAB)
    num_branches = 0
    for slot, draft in zip(slots, placed, strict=True):
        start, chosen = draft.after(texts[slot, : lengths[slot]].tolist(), VOCAB)
        expected = chosen or (HEAD_TOKEN,) * draft.num_head_drafts
        assert drafts[slot].tolist() == [*expected, *[FILLER] * WIDTH][:WIDTH]
        num_branches += bool(chosen) and start > CONTEXT
    assert num_branches > 20


def continued(text, head, num_lookups, path=()):
    placed = PlacedDraft(len(text), paths(path).tokens if path else b"", 8, len(head), 1, num_lookups)
    drafts = torch.tensor([[*head, *[-1] * (8 - len(head))]])
    table, texts = torch.from_numpy(make_table([0], [placed])), torch.tensor([[*text, 0, 0]], dtype=torch.int32)
    write_drafts(table, texts, torch.tensor([len(text)], dtype=torch.int32), drafts, VOCAB, longest_text=len(text))
    return drafts[0].tolist()


def test_a_lookup_continues_the_heads_drafts_from_the_latest_of_the_longest_matches():
    text = [0, 1, 2, 3, 4, 5, 1, 2, 3, 6, 7, 8, 2, 3, 5, 5, 1]
    assert continued(text, [2, 3], 3) == [2, 3, 6, 7, 8, FILLER, FILLER, FILLER]
    assert continued(text, [2, 3], 0) == [2, 3, *[FILLER] * 6]
    assert continued(text, [2, 3], 3, path=[4, 4]) == [4, 4, *[FILLER] * 6]
    assert continued([0, 1, 2, 1], [2], 7) == [2, 1, 2, 1, 2, 1, 2, 1]
    assert continued([0, 1, 2, VOCAB, 3, 1], [2], 2)[:3] == [2, FILLER, 3], "an image's token may lack an embedding"


def test_the_simulated_gpu_finds_the_same_continuations_as_the_device():
    rng = random.Random(0)
    texts = [[0, *rng.choices((1, 2, 3), (20, 2, 1), k=rng.randrange(1, 90))] for _ in range(300)]
    heads = [rng.choices((1, 2, 4), (9, 2, 1), k=rng.randint(1, 4)) for _ in texts]
    slots = rng.sample(range(len(texts)), 200)
    table = make_table(slots, [PlacedDraft(num_head_drafts=len(heads[slot]), num_lookup_drafts=20) for slot in slots])
    drafts = torch.tensor([[*head, *[-1] * (12 - len(head))] for head in heads])
    padded = torch.tensor([[*text, *[5] * (100 - len(text))] for text in texts], dtype=torch.int32)
    write_drafts(torch.from_numpy(table), padded, torch.tensor(list(map(len, texts))), drafts, VOCAB, longest_text=90)
    for slot in slots:
        head = heads[slot]
        assert drafts[slot].tolist() == head + look_up(as_characters(texts[slot]), head, 12 - len(head))


@pytest.mark.parametrize(("launch_s", "delay_s"), [(0.002, 0.006 - MARGIN_S), (0.009, 0.0)])
def test_a_launch_ends_before_the_shortest_recent_step_would(launch_s, delay_s):
    timing = LaunchTiming()
    for _ in range(NUM_RECENT_STEPS):
        assert timing.delay_s(0.01) == 0
        timing.observe_step(0.016, 0.02)
        timing.observe_launch(launch_s)
    timing.observe_step(0.1, 0.01)
    timing.observe_launch(0.1)
    assert timing.delay_s(0.01) == pytest.approx(delay_s)


def test_a_delay_that_lengthens_the_steps_which_it_is_learned_from_stays_bounded():
    timing, expected_s = LaunchTiming(), 0.01
    for _ in range(500):
        step_s = max(0.01, timing.delay_s(expected_s) + 0.007)
        timing.observe_step(step_s, expected_s)
        expected_s = step_s
    assert timing.delay_s(expected_s) == MAX_DELAY_S


def test_the_launch_delay_recovers_quickly_from_slow_steps():
    timing = LaunchTiming()
    launch_s = 0.001
    idle_s = []
    for device_s in [0.2] * 20 + [0.008] * 30:
        launched_s = timing.delay_s(1.0) + launch_s
        idle_s.append(max(0.0, launched_s - device_s))
        timing.observe_launch(launch_s)
        timing.observe_step(max(device_s, launched_s), 1.0, max(0.0, device_s - launched_s))
    assert sum(idle_s) < 0.4
    assert not any(idle_s[25:])
    assert timing.delay_s(1.0) == pytest.approx(0.008 - launch_s - MARGIN_S)
