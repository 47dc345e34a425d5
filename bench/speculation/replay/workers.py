"""Paceline's worker cores around replay engines."""

from __future__ import annotations

from typing import Any, NamedTuple

from paceline.config.draft import DraftConfig
from paceline.config.verifier import VerifierConfig
from paceline.draft import assembly as drafting
from paceline.draft.worker import DraftWorker
from paceline.drafters.model import DEVICE_STEP_TOKENS, ModelDrafter
from paceline.engine.assembly import LoadedEngine
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.v1 import common_pb2, draft_pb2, verifier_pb2
from paceline.verifier import assembly as verifying
from paceline.verifier.verifier import Verifier

from bench.speculation.replay.engine import ReplayEngine

STEP_TOKENS = 2048  # the verifier's token budget, as on a GPU
MAX_SESSIONS = 512


class ReplayVerifier(NamedTuple):
    core: Verifier[Any, Any]
    description: verifier_pb2.VerifierDescription


class ReplayDraftWorker(NamedTuple):
    core: DraftWorker
    description: draft_pb2.DraftDescription


def replay_verifier(engine: ReplayEngine) -> ReplayVerifier:
    loaded = LoadedEngine(engine, fake_tokenizer_files())
    config = VerifierConfig(step_tokens=STEP_TOKENS, max_sessions=MAX_SESSIONS)
    verifier = verifying.build_verifier(config, loaded, "verifier")
    return ReplayVerifier(verifier, verifying.describe(verifier, loaded))


def replay_draft_worker(engine: ReplayEngine) -> ReplayDraftWorker:
    """It offers only the draft model, since lookups cannot work on replayed tokens."""
    config = DraftConfig(drafters=("model",), max_sessions=MAX_SESSIONS)
    drafter = ModelDrafter(engine, step_tokens=DEVICE_STEP_TOKENS)
    model = common_pb2.ModelDescription(model_id=drafter.model_id)
    offered = drafting.OfferedDrafter(drafter, model, engine.info.kv_tokens, resources=engine.info.resources)
    worker = DraftWorker(
        [drafter],
        drafter.name,
        incarnation="draft",
        max_sessions=config.max_sessions,
        max_ahead_outcomes=config.max_ahead_outcomes,
    )
    return ReplayDraftWorker(worker, drafting.describe(config, [offered], "draft"))
