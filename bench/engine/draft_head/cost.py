"""Times an MTP head's rounds, alternating with plain steps of its target, which also evict it from the CPU caches."""

from itertools import count
from pathlib import Path

import torch
from paceline.common.types.messages import SessionOpen
from paceline.common.types.params import SamplingParams
from paceline.drafters.hidden.mtp.config import MTP
from paceline.drafters.hidden.mtp_loading import load_head
from paceline.drafters.interface import DraftRequest, DraftSession, Features
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.loader import resolver
from paceline.engine.prepare import TorchOptions

from bench.lib import stats

DRAFT_TOKENS = 3  # per round, of which two count as accepted
_KV_TOKENS = 1024
_SESSION = "timed"


class HeadAndTarget:
    def __init__(self, file: Path) -> None:
        self._target = load_engine(EngineSpec(str(file), kv_tokens=_KV_TOKENS)).engine
        self._head = load_head(resolver.fetch(str(file)), MTP, torch.bfloat16, TorchOptions(_KV_TOKENS)).drafter
        self._generator = torch.Generator().manual_seed(0)

    def seconds(self, sampling: SamplingParams, repeats: int) -> tuple[list[float], list[float]]:
        """Return the times of a draft token, with its share of all the drafter's work, and those of a plain step."""
        tokens = torch.randint(self._target.info.vocab_size, (_KV_TOKENS,), generator=self._generator).tolist()
        session = DraftSession.opened(SessionOpen(_SESSION, 1, "request", tuple(tokens[:1]), 1, sampling), MTP)
        self._head.open(session)
        assert self._target.reserve(_SESSION, 1 + repeats)
        positions = count()

        def draft_round() -> None:
            start = self._head.length(_SESSION)
            states = torch.randn(DRAFT_TOKENS, self._head.feature_width, generator=self._generator).bfloat16()
            self._head.feed([Features(_SESSION, start, DRAFT_TOKENS, states.view(torch.uint8).numpy().tobytes())])
            session.tokens.extend(tokens[start : start + DRAFT_TOKENS])
            (proposal,) = self._head.propose([DraftRequest(_SESSION, len(session.tokens), DRAFT_TOKENS)])
            assert len(proposal.tokens) == DRAFT_TOKENS, proposal

        def plain_step() -> None:
            position = next(positions)
            self._target.step(StepPlan(position, (Slice(_SESSION, position, (tokens[position],), 1, sampling, 1),)))

        rounds_s, steps_s = stats.interleaved(repeats, draft_round, plain_step)
        self._target.free(_SESSION)
        return [round_s / DRAFT_TOKENS for round_s in rounds_s], steps_s
