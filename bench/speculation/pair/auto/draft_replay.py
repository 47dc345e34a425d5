"""Runs a draft model in this process along a known output, which needs none of the target's weights."""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from paceline.common.config.draft import DraftConfig
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.common.types.messages import SessionOpen
from paceline.common.types.params import SamplingParams
from paceline.draft.assembly import assemble
from paceline.drafters.interface import DraftRequest, DraftSession
from paceline.drafters.model import ModelDrafter
from paceline.engine.loader import resolver
from paceline.engine.loader.tokenizer import served_files
from paceline.text.codec import TextCodec

K = 4
THREAD = ComputeThread("draft")  # every engine of a process must run on the same thread
KV_TOKENS = 8192
_SESSION = "replay"


@dataclass(slots=True)
class Replay:
    hits: list[bool] = field(default_factory=list)  # per output token: whether the draft model proposed it
    num_drafted: int = 0
    propose_s: float = 0.0


def load_codec(model: str) -> TextCodec:
    located = resolver.locate(model)
    return TextCodec(served_files(located))


def load_drafter(config: DraftConfig) -> ModelDrafter:
    """Load the `model` drafter as a draft worker with this configuration does."""
    assert config.engine is not None
    engine = config.engine.model_copy(update={"kv_tokens": KV_TOKENS})
    alone = {"engine": engine, "drafters": ("model",), "default_drafter": "", "auto_model": ""}
    (offered,) = assemble(config.model_copy(update=alone), lambda line: None)
    assert isinstance(offered.drafter, ModelDrafter)
    return offered.drafter


def open_session(drafter: ModelDrafter, prompt: Sequence[int], sampling: SamplingParams) -> DraftSession:
    """Open and prefill a session, which ``replay`` closes."""
    session = DraftSession.opened(SessionOpen(_SESSION, 1, "bench", tuple(prompt), len(prompt), sampling), drafter.name)
    drafter.open(session)
    while drafter.prefill_pending:
        drafter.prefill()
    return session


def replay(drafter: ModelDrafter, session: DraftSession, output: Sequence[int]) -> Replay:
    """Draft in rounds of ``K``. They commit no bonus token, so that every position is checked."""
    result = Replay()
    while expected := output[len(result.hits) :][:K]:
        started = time.perf_counter()
        (proposal,) = drafter.propose([DraftRequest(_SESSION, len(session.tokens), K)])
        result.propose_s += time.perf_counter() - started
        result.num_drafted += len(proposal.tokens)
        hits = [drafted == token for drafted, token in zip(proposal.tokens, expected, strict=False)] or [False]
        num_committed = len(hits) if all(hits) else hits.index(False) + 1
        result.hits += hits[:num_committed]
        session.tokens += expected[:num_committed]
        session.digest.extend(expected[:num_committed])
    drafter.close(_SESSION)
    return result
