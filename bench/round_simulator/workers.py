"""The workers' cores around engines and drafters that only replay a recording."""

from typing import NamedTuple

from paceline.common.config.draft import DraftConfig
from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.workers import ComputeResources
from paceline.draft import assembly as drafting
from paceline.draft.worker import DraftWorker
from paceline.drafters.interface import Drafter
from paceline.engine.assembly import LoadedEngine
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.engine.interface import Engine
from paceline.v1 import common_pb2, draft_pb2, verifier_pb2
from paceline.verifier import assembly as verifying
from paceline.verifier.native.verifier import NativeVerifier

GPU_STEP_TOKENS = 2048  # a verifier's token budget with vLLM
CPU_STEP_TOKENS: int = VerifierConfig.model_fields["step_tokens"].default
MAX_SESSIONS = 512


class SimulatedVerifier(NamedTuple):
    core: NativeVerifier
    engine: Engine
    description: verifier_pb2.VerifierDescription


class SimulatedDraftWorker(NamedTuple):
    core: DraftWorker
    description: draft_pb2.DraftDescription


def simulated_verifier(engine: Engine, step_tokens: int) -> SimulatedVerifier:
    loaded = LoadedEngine(engine, fake_tokenizer_files())
    config = VerifierConfig(step_tokens=step_tokens, max_sessions=MAX_SESSIONS)
    verifier = verifying.build_verifier(config, loaded, "verifier")
    assert isinstance(verifier, NativeVerifier), verifier
    return SimulatedVerifier(verifier, engine, verifying.describe(verifier, loaded))


def simulated_draft_worker(drafter: Drafter, resources: ComputeResources | None = None) -> SimulatedDraftWorker:
    config = DraftConfig(drafters=(drafter.name,), max_sessions=MAX_SESSIONS)
    model = common_pb2.ModelDescription(model_id=drafter.model_id)
    worker = DraftWorker(
        [drafter],
        drafter.name,
        incarnation="draft",
        max_sessions=config.max_sessions,
        max_ahead_outcomes=config.max_ahead_outcomes,
    )
    offered = drafting.OfferedDrafter(drafter, model, resources=resources)
    return SimulatedDraftWorker(worker, drafting.describe(config, [offered], "draft"))
