"""Paceline's worker cores around replay engines, with a GPU's step budgets."""

from paceline.drafters.model import DEVICE_STEP_TOKENS, ModelDrafter

from bench.round_simulator.replay import ReplayEngine
from bench.round_simulator.workers import (
    GPU_STEP_TOKENS,
    SimulatedDraftWorker,
    SimulatedVerifier,
    simulated_draft_worker,
    simulated_verifier,
)


def replay_verifier(engine: ReplayEngine) -> SimulatedVerifier:
    return simulated_verifier(engine, GPU_STEP_TOKENS)


def replay_draft_worker(engine: ReplayEngine) -> SimulatedDraftWorker:
    """It offers only the draft model, since lookups cannot work on replayed tokens."""
    return simulated_draft_worker(ModelDrafter(engine, step_tokens=DEVICE_STEP_TOKENS), engine.info.resources)
