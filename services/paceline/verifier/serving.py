"""A target verifier from loading to the end: what ``python -m paceline.verifier`` runs once it holds its port."""

from __future__ import annotations

import uuid
from dataclasses import replace
from functools import partial

from paceline.nouns.workers import Side
from paceline.registry.heartbeats import announce
from paceline.runtime.command import Progress, loading
from paceline.runtime.compute import ComputeThread
from paceline.runtime.config import VerifierConfig
from paceline.runtime.ports import Reservation
from paceline.runtime.worker import serve_until_stopped, server_at, trust_of
from paceline.telemetry import metering
from paceline.telemetry.provider import both, setup
from paceline.telemetry.worker_spans import VerifierSpans
from paceline.verifier.assembly import compiler_for, describe, load, tiers_for, verifier_for
from paceline.verifier.capture_assembly import capture_of
from paceline.verifier.capture_metrics import expose
from paceline.verifier.metrics import VerifierMetrics
from paceline.verifier.service import SERVICE_NAME, VerifierService, add_to


async def serve(config: VerifierConfig, place: Reservation, progress: Progress) -> int:
    """Load and serve until stopped (0) or until the engine cannot be relied on any more (1).

    Raises what ``load`` raises.
    """
    thread = ComputeThread("engine")
    with loading():
        loaded = await thread.run(partial(load, config, progress))
    incarnation = uuid.uuid4().hex
    capture = capture_of(config, loaded.engine)
    if capture is not None:
        loaded = replace(loaded, engine=capture.engine)
    verifier = verifier_for(config, loaded, incarnation)
    tracing = setup(config.telemetry, "verifier", incarnation)
    figures = metering.setup(config.telemetry, "verifier", incarnation)  # sends nothing while there are none
    if capture is not None:
        expose(capture, figures.meter)
    description = describe(verifier, loaded)
    progress(f"{verifier.info.model_id}: {verifier.info.kv_tokens} KV tokens, {config.step_tokens} tokens a step")
    trust, tiers = trust_of(config), tiers_for(config.cache)
    metrics = VerifierMetrics(verifier, tiers) if config.tells_metrics else None
    spans = VerifierSpans(tracing).verify_step
    service = VerifierService(
        verifier,
        loaded.engine,
        description,
        loaded.tokenizer_files,
        thread=thread,
        compiler=compiler_for(loaded),
        connect=partial(trust.channel, side=Side.DRAFT),
        tiers=tiers,
        observe=spans if metrics is None else both(spans, metrics.step_ended),
    )
    server = server_at(place, trust, Side.VERIFIER, SERVICE_NAME, add_to(service))

    def shut_down() -> None:
        if capture is not None:
            progress(capture.close())
        figures.shutdown()
        tracing.shutdown()

    return await serve_until_stopped(
        "verifier",
        config,
        server,
        service,
        model_id=verifier.info.model_id,
        shut_down=shut_down,
        pages={} if metrics is None else {"/metrics": metrics.text},
        announce=partial(announce, config, trust, Side.VERIFIER),
    )
