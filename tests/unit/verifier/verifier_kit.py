"""Shared test helpers: a tiny scripted model, its plain decoding, and a detokenizer for it."""

import zlib
from array import array
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import torch
from paceline.common.types.draft_tree import MAX_PATH_TOKENS, DraftTree, Paths, pack_fractions
from paceline.common.types.messages import (
    Fence,
    PrefixDigest,
    Proposal,
    SessionOpen,
    Trace,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.common.types.params import SamplingParams
from paceline.engine.interface import EngineInfo, FeatureRows, Slice, StepPlan, StepResult
from paceline.engine.kv_cache.blocks import Blocks
from paceline.engine.kv_cache.pages import BlockTable, KvRequest
from paceline.engine.kv_cache.prefix import make_salt
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.sampling.sampler import Row, sample
from paceline.text.output_processor import Detokenizer
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import VerifierLimits

from tests.support.tree_updates import TreeUpdate, join_paths

TRACE = Trace(f"00-{1:032x}-{2:016x}-01")
VOCAB = 12
EOS = 11
WORDS = ("a", "b", "ab", " c", "d", "", "é", "ba", ".", "bc", "cd", "<eos>")
STEP_S = 0.25  # what the scripted engine says a step takes


@cache
def next_token(tail: tuple[int, ...], params: SamplingParams, position: int, choice: int) -> int:
    """The model: logits are a function of the last three tokens, drawn by the real sampler."""
    seed = zlib.crc32(bytes(token % 256 for token in tail))
    logits = torch.randn(1, VOCAB, generator=torch.Generator().manual_seed(seed)) * 2
    return int(sample(logits, [Row(params, position, choice)])[0])


@dataclass
class ScriptedEngine:
    """An engine that computes from the tokens it was fed, so that a wrong KV state shows in the samples."""

    kv_tokens: int = 4096
    context_length: int = 64
    failures: int = 0  # so many of the next steps break, and the engine with them
    poison: set[str] = field(default_factory=set)  # sessions that break every step they are in
    plans: list[StepPlan] = field(default_factory=list)
    features: dict[str, int] = field(default_factory=dict)  # a position's are its token, in so many bytes

    def __post_init__(self) -> None:
        self.table = BlockTable(self.kv_tokens)
        self._slots = [-1] * ((self.table.total + 1) * PAGE)
        self._ids: dict[str, None] = {}
        self._broken = False

    @property
    def info(self) -> EngineInfo:
        return EngineInfo(
            model_id="scripted",
            fingerprint="f",
            vocab_size=VOCAB,
            context_length=self.context_length,
            eos_token_ids=(EOS,),
            numerics={"dtype": "none"},
            numerics_class="class-a",
            kv_tokens=self.table.tokens,
            features=self.features,
        )

    @property
    def blocks(self) -> Blocks:
        raise NotImplementedError("its pages stay where they are")

    @property
    def held(self) -> dict[str, tuple[int, ...]]:
        """Return the KV state of each session."""
        return {name: self._read(name, self.table.session_pages(name).length) for name in self._ids}

    @property
    def num_used_kv_tokens(self) -> int:
        return self.table.held_tokens

    def reserve(self, session_id: str, max_len: int) -> bool:
        fresh = self.table.reserve(session_id, max_len)
        self._clear(fresh or ())
        return fresh is not None

    def admit(self, request: KvRequest) -> int | None:
        admission = self.table.admit(request, make_salt("class-a", request.cache_scope, page=PAGE))
        if admission is None:
            return None
        self._clear(admission.new_pages)
        self._ids[request.session_id] = None
        assert self._read(request.session_id, admission.reused) == tuple(request.tokens[: admission.reused])
        return admission.reused

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> None:
        assert self._read(session_id, length) == tuple(tokens[:length])
        self.table.publish(session_id, tokens, length)

    def free(self, session_id: str, *, keep: bool = True, finished: bool = True) -> None:
        self._ids.pop(session_id, None)
        self.table.free(session_id, keep=keep)

    def locate_features(self, session_id: str, projector: str, start: int, end: int) -> FeatureRows:
        return FeatureRows(projector, self.table.slots(session_id, start, end))

    def read_features(self, rows: Sequence[FeatureRows]) -> list[bytes]:
        return [
            b"".join(self._slots[slot].to_bytes(self.features[entry.projector], "little") for slot in entry.slots)
            for entry in rows
        ]

    def step(self, plan: StepPlan) -> StepResult:
        self.plans.append(plan)
        self._broken = self.failures > 0
        if self._broken:
            self.failures -= 1
            raise FloatingPointError("scripted failure")
        self.table.begin(plan)
        if poisoned := self.poison & {piece.session_id for piece in plan.slices}:
            for piece in plan.slices[: len(plan.slices) // 2]:
                self._run(piece)  # so far it got
            raise IndexError(f"poisoned by {sorted(poisoned)}")
        samples = tuple(self._run(piece) for piece in plan.slices)
        self.table.commit(plan)
        return StepResult(samples, STEP_S)

    def check(self) -> None:
        if self._broken:
            raise FloatingPointError("broken")

    def cost_curve(self) -> tuple[tuple[int, float], ...]:
        return ((1, 0.02), (16, 0.02))

    def _run(self, piece: Slice) -> tuple[int, ...]:
        pages = self.table.session_pages(piece.session_id).pages
        for at, token in enumerate(piece.tokens, piece.start):
            self._slots[pages[at // PAGE] * PAGE + at % PAGE] = token
        held = self._read(piece.session_id, piece.end)
        drawn = []
        for i in range(piece.samples):
            end = piece.end - piece.samples + 1 + i
            position = piece.first_noise_position + i
            drawn.append(next_token(held[max(0, end - 3) : end], piece.sampling, position, piece.choice))
        return tuple(drawn)

    def _clear(self, pages: Sequence[int]) -> None:
        for page in pages:
            self._slots[page * PAGE : (page + 1) * PAGE] = [-1] * PAGE

    def _read(self, session_id: str, length: int) -> tuple[int, ...]:
        pages = self.table.session_pages(session_id).pages
        return tuple(self._slots[pages[at // PAGE] * PAGE + at % PAGE] for at in range(length))


class Words(Detokenizer):
    """A detokenizer that spells each token."""

    def __init__(self, prompt: Sequence[int]) -> None:
        """The text does not depend on earlier tokens."""

    def is_text(self, token: int) -> bool:
        return bool(WORDS[token])

    def feed(self, token: int) -> str:
        return WORDS[token]

    read = feed

    def feed_known(self, tokens: Sequence[int]) -> None:
        return None

    def special_tokens_in(self, texts: Sequence[str]) -> dict[int, str]:
        return {}

    def flush(self) -> str:
        return ""


def plain(opening: SessionOpen, context_length: int = 64) -> tuple[tuple[int, ...], str]:
    """Return the tokens and text of plain decoding, one token at a time, with a naive search for stops."""
    params, tokens = opening.sampling, list(opening.tokens[: opening.prompt_len])
    stop_tokens = set(params.stop_token_ids) | (set() if params.ignore_eos else {EOS})
    text = ""
    while True:
        position = len(tokens) - opening.prompt_len
        tokens.append(next_token(tuple(tokens[-3:]), params, position, opening.choice))
        out = tuple(tokens[opening.prompt_len :])
        if out[-1] in stop_tokens:
            return out, text
        for character in WORDS[out[-1]]:
            text += character
            ended = [stop for stop in params.stop if text.endswith(stop)]
            if ended:
                return out, text.removesuffix(max(ended, key=len))
        if len(out) == params.max_tokens or len(tokens) == context_length:
            return out, text


def make_verifier(engine: ScriptedEngine | None = None, **limits: Any) -> tuple[NativeVerifier, ScriptedEngine]:
    engine = engine or ScriptedEngine()
    return NativeVerifier(
        engine, engine.info, limits=VerifierLimits(**limits), incarnation="inc-1", detokenizer=Words
    ), engine


def opening(session_id: str = "s1", tokens: Sequence[int] = (1, 2, 3), **changes: Any) -> SessionOpen:
    """A session; ``committed`` are tokens after the prompt, and sampling fields may be given directly."""
    committed = tuple(changes.pop("committed", ()))
    names = ("temperature", "top_k", "seed", "max_tokens", "stop", "stop_token_ids", "ignore_eos")
    sampling = {"temperature": 0.0, "ignore_eos": True}
    sampling |= {name: changes.pop(name) for name in names if name in changes}
    values: dict[str, Any] = {
        "session_id": session_id,
        "lease_epoch": 1,
        "router_id": "r1",
        "tokens": (*tokens, *committed),
        "prompt_len": len(tokens),
        "sampling": SamplingParams(**sampling),  # type: ignore[arg-type]
        **changes,
    }
    return SessionOpen(**values)


def task(
    source: SessionOpen,
    committed: Sequence[int] = (),
    drafts: Sequence[int] = (),
    *,
    round_id: int = 1,
    incarnation: str = "inc-1",
) -> VerifyTask:
    """A round of a session after the tokens committed since it was opened."""
    tokens = (*source.tokens, *committed)
    fence = Fence(source.session_id, incarnation, source.lease_epoch, round_id, len(tokens), PrefixDigest(tokens).value)
    return VerifyTask(fence, Proposal(tuple(drafts), "scripted"), TRACE)


def paths(*tokens: Sequence[int], max_k: int = MAX_PATH_TOKENS, confidence: float = 1.0) -> Paths:
    confidences = [pack_fractions([confidence] * len(path)) for path in tokens]
    return Paths("model", "small", max_k, *join_paths([array("I", path) for path in tokens], confidences))


def tree(source: SessionOpen, *proposers: Paths, tree_id: int = 1, after: int = 0, **fields: Any) -> TreeUpdate:
    """A tree that continues the first ``after`` tokens of a session's output."""
    drafts = DraftTree(source.prompt_len + after, proposers, **fields)
    return TreeUpdate(source.session_id, source.lease_epoch, tree_id, drafts)


def run_step(verifier: NativeVerifier, engine: ScriptedEngine, now: float = 0.0) -> list[VerifyResult]:
    """Run one step and return its results."""
    plan = verifier.plan(now)
    assert plan is not None, "nothing waits"
    served = verifier.complete(plan, engine.step(plan), now + STEP_S)
    verifier.check_integrity()
    return served.results


def verdict_of(results: Sequence[VerifyResult]) -> Verdict:
    """Return the verdict of the only result."""
    assert len(results) == 1, results
    outcome = results[0].outcome
    assert isinstance(outcome, Verdict), outcome
    return outcome
