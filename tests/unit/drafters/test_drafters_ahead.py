"""A draft model's trees hold the drafts that it would make on request, and leak no KV pages."""

import math
import random
from copy import deepcopy
from dataclasses import replace

import pytest
import torch
from paceline.common.types.params import Grammar, GrammarKind, SamplingParams
from paceline.drafters.ahead.lookup_paths import MIN_TURNS
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.interface import DraftedTrees, DraftRequest
from paceline.drafters.lookups.drafter import ContinuationDrafter, NgramDrafter
from paceline.drafters.lookups.history import CompletionHistory
from paceline.drafters.lookups.prediction import PredictionDrafter
from paceline.drafters.model import ModelDrafter
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.fake.tokenizer import IM_END, VOCAB_SIZE, fake_tokenizer_files
from paceline.engine.grammar import Grammars
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.sampling.alternatives import likeliest_tokens
from paceline.engine.sampling.sampler import Row, sample
from paceline.speculation.draft_buffer import DraftBuffer
from paceline.speculation.step_budget import StepBudget

from tests.models.engine_tiny import configs, tiny_engine
from tests.support.packed_drafts import path_after, replace_tree
from tests.unit.draft.draft_kit import SAMPLED, RecordingEngine, session
from tests.unit.draft.tree_kit import Trees, continuations, paths_of, random_commit

OPTIONS = FakeOptions(vocab_size=64, order=20, eos=0)  # the context spans pages, so a wrong fork changes the drafts
NUM_ORDINARY = 63  # the last token is EOS
GREEDY = SamplingParams(temperature=0, max_tokens=4096)
PENALISED = replace(SAMPLED, frequency_penalty=1.5, repetition_penalty=1.3)
SAMPLINGS = {"greedy": GREEDY, "sampled": SAMPLED, "penalised": PENALISED}


class Bench(Trees):
    """A drafter, and a second one that drafts the same texts on request."""

    def __init__(self, options=OPTIONS, *, engine=None, reference=None, kv_tokens=4096, lookups=(), **settings):
        self.engine = engine or RecordingEngine(options, kv_tokens=kv_tokens)
        model = ModelDrafter(self.engine, **settings)
        super().__init__(create_auto_drafter(model, *lookups) if lookups else model)
        reference = reference or FakeEngine(options, sleep=None)
        self.reference = ModelDrafter(reference, step_tokens=1024, grammars=settings.get("grammars"))
        self.rng = random.Random(0)
        self.num_checked_branches = 0

    def text(self, length):
        return self.rng.choices(range(NUM_ORDINARY), k=length)

    def open(self, name="s", tokens=range(14), sampling=GREEDY, **fields):
        state = replace(session(name, list(tokens), sampling=sampling, **fields), drafter=self.drafter.name)
        self.drafter.open(state)
        self.request(state)
        return state

    def on_request(self, state, count, after=()):
        tokens = [*state.tokens, *after]
        self.reference.open(replace(state, tokens=tokens))
        return self.reference.propose([DraftRequest(state.session_id, len(tokens), count)])[0].tokens

    def check_proposal(self, state):
        self.requests.pop(state.session_id, None)
        (proposal,) = self.drafter.propose([DraftRequest(state.session_id, len(state.tokens), 3)])
        assert proposal.tokens == self.on_request(state, 3)[: len(proposal.tokens)]
        return proposal.tokens

    def check_tree(self, state):
        """Return the paths of the session's latest tree."""
        tree = self.latest[state.session_id]
        assert tree.position == len(state.tokens)
        for committed, drafts in continuations(tree):
            path = path_after(tree.proposers[0], committed)
            assert path.tokens == drafts == self.on_request(state, len(drafts), committed)
            self.num_checked_branches += bool(committed)
        self.engine.check_integrity()
        return paths_of(tree)

    def run_rounds(self, states, num_rounds):
        for _ in range(num_rounds):
            self.grow(self.rng.randint(1, 5))
            for state in states:
                self.check_tree(state)
                state.tokens += random_commit(self.rng, self.latest[state.session_id], NUM_ORDINARY)

    def follow(self, state, num_tokens):
        """Commit the start of a random path again and again, and yield the paths of each tree."""
        end = len(state.tokens) + num_tokens
        while len(state.tokens) < end:
            paths = paths_of(self.grow()[state.session_id])
            yield paths
            state.tokens += self.rng.choice(paths or [(1,)])[: min(3, end - len(state.tokens))]


@pytest.mark.parametrize(("sampling", "window_tokens"), [("greedy", 0), ("sampled", 64), ("penalised", 64)])
def test_every_path_is_what_the_model_drafts_on_request(sampling, window_tokens):
    bench = Bench(window_tokens=window_tokens)
    states = [bench.open(str(size), bench.text(size), SAMPLINGS[sampling], choice=size % 3) for size in (1, 64, 95)]
    states[1].tokens += bench.text(55)
    bench.run_rounds(states, 10)
    assert bench.num_checked_branches > 10
    assert len(states[1].tokens) > 128, "its window has moved"
    for state in states:
        bench.close(state)
    assert bench.engine.num_used_kv_tokens == 0


def test_the_native_engines_stepper_grows_the_same_paths():
    config = deepcopy(configs()["llama"])
    config.initializer_range = 0.6  # so that a few tokens are likely enough for branches
    engine, reference = (tiny_engine(config) for _ in range(2))
    assert engine.draft_stepper(8) is not None
    bench = Bench(engine=engine, reference=reference)
    states = [bench.open("greedy"), bench.open("sampled", bench.text(30), SAMPLED)]
    bench.run_rounds(states, 12)
    assert bench.num_checked_branches > 5
    states.append(bench.open("penalised", sampling=PENALISED))
    bench.run_rounds(states, 3)
    for state in states:
        bench.close(state)
    assert engine.num_used_kv_tokens == 0


@pytest.mark.parametrize("sampling", [GREEDY, replace(SAMPLED, stop_token_ids=tuple(range(8)))])
def test_passes_of_several_steps_grow_the_same_paths(sampling):
    bench = Bench(engine=FakeEngine(OPTIONS, sleep=None))
    states = [bench.open(str(size), bench.text(size), sampling, choice=size % 3) for size in (1, 120)]
    assert max(len(path) for tree in bench.grow(2).values() for path in paths_of(tree)) > 2
    bench.run_rounds(states, 6)
    assert bench.num_checked_branches > 10
    for state in states:
        bench.close(state)
    assert bench.engine.num_used_kv_tokens == 0


@pytest.mark.parametrize("has_long_passes", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_any_order_of_events_in_a_small_kv_cache_keeps_drafts_right_and_frees_all_pages(seed, has_long_passes):
    rng = random.Random(seed)
    engine = (FakeEngine if has_long_passes else RecordingEngine)(OPTIONS, kv_tokens=rng.choice([128, 256, 400]))
    bench = Bench(engine=engine, step_tokens=rng.choice([8, 24, 128]), window_tokens=rng.choice([0, 64]))
    bench.rng = rng
    shared = bench.text(70)
    states = {}
    for _ in range(20):
        name = rng.choice("abc")
        event = rng.choice(["close", "reopen", "propose", "withdraw", "idle", "renew", "renew", "renew"])
        if (state := states.get(name)) is None:
            sampling = rng.choice([*SAMPLINGS.values()])
            states[name] = bench.open(name, shared[: rng.randint(1, 70)], sampling, defer_prefill=rng.random() < 0.5)
        elif event == "close":
            bench.close(states.pop(name))
        elif event == "reopen":
            states[name] = bench.open(name, state.tokens[: rng.randint(1, 150)], state.sampling)
        elif event == "propose":
            bench.check_proposal(state)
        elif event == "withdraw":
            bench.requests.pop(name, None)
        elif event == "idle":
            bench.grow()
        else:
            bench.request(state)
        bench.run_rounds([states[name] for name in bench.requests], 2)
    for state in states.values():
        bench.close(state)
    assert bench.engine.num_used_kv_tokens == 0


def test_paths_follow_a_grammar_to_its_end():
    grammars = Grammars(fake_tokenizer_files()["tokenizer.json"], eos=(IM_END,), vocab_size=VOCAB_SIZE)
    bench = Bench(replace(OPTIONS, vocab_size=VOCAB_SIZE), grammars=grammars)
    grammar = Grammar(GrammarKind.REGEX, "[a-f]{4}-xyz-[0-9]{6}")
    state = bench.open(sampling=replace(SAMPLED, ignore_eos=False, grammar=grammar))
    for token in b"fade-xyz-123456":
        bench.grow()
        assert bench.check_tree(state)
        state.tokens.append(token)
    assert paths_of(bench.grow()["s"]) == [(IM_END,)]
    state.tokens.append(IM_END)
    bench.grow()


@pytest.mark.parametrize("ignore_eos", [False, True])
def test_paths_end_at_eos_unless_it_is_ignored(ignore_eos):
    bench = Bench(replace(OPTIONS, eos=0.3))
    for name in "abcdef":
        bench.open(name, bench.text(9), replace(GREEDY, ignore_eos=ignore_eos))
    paths = [path for tree in bench.grow().values() for path in paths_of(tree)]
    assert any(OPTIONS.eos_token_id in path for path in paths)
    assert any(OPTIONS.eos_token_id in path[:-1] for path in paths) == ignore_eos


@pytest.mark.parametrize("prompt_len", [14, 200])
@pytest.mark.parametrize("engine", [RecordingEngine, FakeEngine])
def test_nothing_is_drafted_beyond_the_output_limit(prompt_len, engine):
    bench = Bench(engine=engine(OPTIONS), window_tokens=64)
    state = bench.open(tokens=bench.text(prompt_len), sampling=replace(GREEDY, max_tokens=9))
    ends = {len(state.tokens) + len(path) for paths in bench.follow(state, 9) for path in paths}
    assert max(ends) == prompt_len + 8, "the last token needs no draft"
    assert not paths_of(bench.grow()["s"])


def test_trees_continue_beyond_the_models_context_length():
    engine = FakeEngine(OPTIONS, context_length=70, kv_tokens=1024, sleep=None)
    bench = Bench(engine=engine)
    state = bench.open(tokens=bench.text(60), sampling=SAMPLED)
    for _ in bench.follow(state, 50):
        assert bench.check_tree(state)
        assert len(engine.held("s")) <= 70


def test_sessions_and_branches_share_steps_within_the_row_limit():
    bench = Bench(step_tokens=24)
    states = [bench.open(name, bench.text(17)) for name in "abcd"]
    bench.run_rounds(states, 8)
    assert max(len(plan.slices) for plan in bench.engine.plans) > len(states)
    assert max(plan.rows for plan in bench.engine.plans) <= 24


@pytest.mark.parametrize("max_branches", [1, 3])
def test_a_tree_has_at_most_the_branches_that_were_asked_for(max_branches):
    bench = Bench()
    state = bench.open()
    bench.request(state, max_branches=max_branches)
    assert max(map(len, bench.follow(state, 30))) == max_branches


@pytest.mark.parametrize("num_sessions", [1, 4])
def test_branches_stop_while_steps_are_slow_and_return_afterwards(num_sessions):
    bench = Bench()
    states = [bench.open(str(index)) for index in range(num_sessions)]
    for tick_s, has_branches in ((1.0, False), (0.05, True)):
        bench.tick_s = tick_s
        for _ in range(12):
            for state in states:
                state.tokens += bench.text(2)
            trees = bench.grow(5)
        assert any(len(paths_of(tree)) > 1 for tree in trees.values()) == has_branches


def test_a_branch_that_the_text_takes_keeps_its_drafts():
    bench = Bench()
    state = bench.open()
    _, *branches = continuations(bench.grow()["s"])
    committed, drafts = max(branches, key=lambda branch: len(branch[1]))
    state.tokens += committed
    assert len(drafts) > 1
    assert paths_of(bench.grow(1)["s"])[0][: len(drafts)] == drafts


@pytest.mark.parametrize("defer_prefill", [False, True])
def test_a_long_prompt_is_prefilled_in_chunks_while_other_trees_grow(defer_prefill):
    bench = Bench(step_tokens=32)
    short = bench.open("short")
    long = bench.open("long", bench.text(300), defer_prefill=defer_prefill)
    for _ in range(4):
        long.tokens.append(5)
        bench.step()
    assert bench.check_tree(short)
    assert not bench.check_tree(long)
    bench.grow()
    assert bench.check_tree(long)
    assert max(plan.rows for plan in bench.engine.plans) <= 32


def test_the_model_rests_while_the_text_keeps_leaping_beyond_its_trees():
    bench = Bench()
    state = bench.open()
    bench.grow(1)
    for num_tokens, has_tree in ((40, True), (40, False), (1, False), (40, False), (6, True)):
        state.tokens += bench.text(num_tokens)
        before = bench.engine.rows
        bench.grow(3)
        assert bool(bench.check_tree(state)) == (bench.engine.rows > before) == has_tree


def test_a_token_that_the_model_lacks_ends_only_its_own_sessions_trees():
    bench = Bench()
    state, other = bench.open(), bench.open("other")
    bench.grow(2)
    state.tokens.append(OPTIONS.vocab_size)
    bench.grow()
    assert not bench.check_tree(state)
    assert bench.check_tree(other)


@pytest.mark.parametrize(("prompt_len", "window_tokens"), [(14, 0), (520, 512)])
def test_the_prefix_cache_keeps_the_output_for_the_next_turn(prompt_len, window_tokens):
    bench = Bench(window_tokens=window_tokens)
    first = bench.open("first", bench.text(prompt_len))
    assert all(bench.follow(first, 80))
    bench.close(first)
    before = bench.engine.rows
    second = bench.open("second", [*first.tokens, 1])
    assert bench.check_proposal(second)
    assert bench.engine.rows - before < 2 * PAGE


@pytest.mark.parametrize("event", ["propose", "close", "reopen", "withdraw"])
def test_the_sessions_next_event_frees_its_branches(event):
    bench = Bench()
    state = bench.open()
    bench.drafter.prefill()
    held = bench.engine.num_used_kv_tokens
    bench.grow()
    assert bench.engine.num_used_kv_tokens > held
    if event == "propose":
        assert bench.check_proposal(state)
    elif event == "close":
        bench.close(state)
    elif event == "reopen":
        bench.open()
    else:
        bench.requests.clear()
        bench.step()
    assert bench.engine.num_used_kv_tokens == (0 if event == "close" else held)


def test_branches_give_their_pages_to_a_round_that_waits():
    bench = Bench(kv_tokens=128)
    state = bench.open()
    bench.grow()
    assert bench.engine.num_used_kv_tokens > 64
    assert bench.check_proposal(bench.open("other", range(20, 40)))
    assert bench.engine.held("s"), "no session was evicted"
    state.tokens.append(1)
    bench.grow()
    assert bench.check_tree(state)


def test_branches_give_their_pages_to_a_growing_text():
    bench = Bench(kv_tokens=128)
    state = bench.open(tokens=bench.text(40))
    assert all(bench.follow(state, 70))


def test_a_session_without_room_gets_trees_once_another_has_ended():
    bench = Bench(kv_tokens=96)
    first, second = bench.open("first"), bench.open("second", range(20, 40))
    for paths in bench.follow(first, 12):
        assert paths
        assert not bench.check_tree(second)
        bench.request(second)
    bench.close(first)
    bench.grow()
    assert bench.check_tree(second)


def test_a_broken_engine_leaves_no_pages_and_may_recover():
    bench = Bench()
    state = bench.open()
    bench.grow()
    state.tokens += [1, 2]
    bench.engine.broken = True
    with pytest.raises(RuntimeError, match="the engine broke"):
        bench.step()
    assert bench.engine.num_used_kv_tokens == 0
    bench.engine.broken = False
    bench.grow()
    assert bench.check_tree(state)


class PoisonedEngine(RecordingEngine):
    poisoned_choice = None

    def step(self, plan):
        if any(piece.choice == self.poisoned_choice for piece in plan.slices):
            raise FloatingPointError("the logits are not finite")
        return super().step(plan)


def test_a_session_that_fails_a_step_loses_only_its_own_tree():
    bench = Bench(engine=PoisonedEngine(OPTIONS))
    healthy, poisoned = bench.open(), bench.open("poisoned", choice=1)
    bench.grow(2)
    bench.engine.poisoned_choice = 1
    bench.run_rounds([healthy, poisoned], 3)
    bench.grow()
    assert bench.check_tree(healthy)
    assert not bench.check_tree(poisoned)
    bench.close(healthy)
    assert bench.engine.num_used_kv_tokens == 0


def test_a_renewal_applies_a_guardrail_to_the_model():
    bench = Bench()
    state = bench.open()
    for limit in (4, 2, 0, 3):
        bench.request(state, proposer_limits=(("small", limit),))
        state.tokens += bench.text(2)
        before = bench.engine.rows
        assert sum(paths.max_draft_tokens for paths in bench.grow()["s"].proposers) == limit
        assert (bench.engine.rows > before) == (limit > 0)


def copying(lookup):
    """Return a session that has written 0 to 29, of a text that the lookup knows up to 59."""
    lookups = [NgramDrafter(), ContinuationDrafter(CompletionHistory()), PredictionDrafter()]
    bench = Bench(lookups=[drafter for drafter in lookups if drafter.name == lookup])
    earlier = bench.open("earlier", range(5))
    earlier.tokens += range(5, 60)
    bench.close(earlier)
    prompt = [*range(60), *range(5)] if lookup == "ngram" else range(5)
    state = bench.open(tokens=prompt, prediction=tuple(range(5, 60)))
    state.tokens += range(5, 30)
    return bench, state


def lookup_drafts(tree, text):
    buffer = DraftBuffer(max_drafts=64, vocab_size=64)
    replace_tree(
        buffer, 1, tree._replace(proposers=tuple(paths for paths in tree.proposers if paths.drafter != "model"))
    )
    return buffer.chain(text).drafts


@pytest.mark.parametrize("lookup", ["ngram", "continuation", "prediction"])
def test_a_lookup_is_a_path_that_reaches_beyond_the_round_in_flight(lookup):
    bench, state = copying(lookup)
    tree = bench.grow()["s"]
    assert [paths.drafter for paths in tree.proposers] == ["model", lookup]
    assert lookup_drafts(tree, state.tokens) == (30, 31, 32, 33)
    assert lookup_drafts(tree, [*state.tokens, *range(30, 35)]) == (35, 36, 37, 38)


@pytest.mark.parametrize(
    ("limits", "length"),
    [({}, 12), ({"prediction": 2}, 2), ({"prediction": 0}, 0), ({"small": 0}, 12)],
)
def test_a_lookup_may_exceed_k_but_not_its_guardrail(limits, length):
    bench, state = copying("prediction")
    bench.request(state, max_lookup_tokens=12, proposer_limits=tuple(limits.items()))
    tree = bench.grow()["s"]
    assert lookup_drafts(tree, state.tokens) == tuple(range(30, 30 + length))
    assert len(lookup_drafts(tree, [*state.tokens, *range(30, 31 + length)])) == length
    assert bool(paths_of(tree)) == ("small" not in limits)


class CountingNgrams(NgramDrafter):
    num_searches = 0

    def look_up(self, requests):
        self.num_searches += len(requests)
        return super().look_up(requests)


def test_sessions_take_turns_to_search_and_one_that_copies_keeps_its_path():
    ngrams = CountingNgrams()
    bench = Bench(lookups=[ngrams])
    bench.step_s = 0.002
    states = [bench.open(str(index), range(60)) for index in range(12)]
    *others, copier = states
    for state in states:
        state.tokens.append(OPTIONS.vocab_size)  # which the model cannot read, so that only lookups take time
    bench.step()
    for state in states:
        state.tokens += bench.text(20)
    for token in range(40):
        copier.tokens.append(token)
        for state in others:
            state.tokens += bench.text(1)
        before = ngrams.num_searches
        tree = bench.grow(1)[copier.session_id]
        assert ngrams.num_searches - before <= MIN_TURNS + 1
        if token >= 12:
            assert lookup_drafts(tree, copier.tokens) == tuple(range(token + 1, token + 5))
    copier.tokens.append(OPTIONS.eos_token_id)  # which occurs nowhere else
    assert not lookup_drafts(bench.grow(1)[copier.session_id], copier.tokens)


def test_another_drafters_trees_become_the_same_rows():
    bench, _ = copying("ngram")
    bench.open("without paths", [OPTIONS.vocab_size])
    trees = bench.step().trees
    assert [len(tree.proposers) for _, tree in trees] == [2, 0]
    assert DraftedTrees.of(list(trees)) == replace(trees, taken_s=None)


@pytest.mark.parametrize("is_right", [False, True])
def test_confidences_follow_how_the_drafts_fare(is_right):
    bench = Bench()
    state = bench.open()
    confidences = []
    for _ in range(60):
        path = path_after(bench.grow(1)["s"].proposers[0], ())
        confidences.append(path.confidence[0])
        state.tokens.append(path.tokens[0] if is_right else (path.tokens[0] + 1) % NUM_ORDINARY)
    assert sum(confidences[-10:]) / 10 == pytest.approx(float(is_right), abs=0.2)


def test_a_session_that_names_the_model_gets_no_lookups():
    bench, state = copying("ngram")
    bench.drafter.open(replace(state, drafter="model"))
    assert [paths.drafter for paths in bench.grow()["s"].proposers] == ["model"]


@pytest.mark.parametrize("options", [{"temperature": 0}, {"temperature": 0.8}, {"top_k": 5}, {"top_p": 0.7}])
def test_the_likeliest_token_is_the_models_own_sample(options):
    logits = 2 * torch.randn(200, 100, generator=torch.Generator().manual_seed(1))
    rows = [Row(SamplingParams(**{"temperature": 1.0, "seed": 5} | options), position) for position in range(200)]
    pairs = zip(likeliest_tokens(logits, rows, 3), sample(logits, rows).tolist(), strict=True)
    assert sum(predicted.ids[0] == token for predicted, token in pairs) >= 195


def test_rows_pay_for_a_step_together():
    budget = StepBudget(((1, 1.0), (2, 1.1), (11, 2.0)), 16)
    assert budget.min_value_s([0.4, 0.4]) == math.inf
    assert budget.min_value_s([0.4] * 4 + [0.05]) == 0.4
    assert budget.min_value_s([math.inf, 0.2, 0.05, 0.0]) == 0.2
