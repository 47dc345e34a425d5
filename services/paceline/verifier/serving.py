"""Loads the model and serves a verifier on a port that is already reserved."""

import uuid
from dataclasses import replace
from functools import partial

from paceline.cache.prefixes.usage_report import format_capacities, total_capacities
from paceline.common.config.verifier import VerifierConfig
from paceline.common.runtime.machine.heap import loading
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.runtime.programs.command import Progress
from paceline.common.runtime.programs.memory_guard import exit_before_oom
from paceline.common.runtime.programs.process import NOTE
from paceline.common.runtime.programs.reminders import Reminders
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.common.runtime.worker.lifecycle import create_worker_server, load_worker_trust, serve_until_stopped
from paceline.common.types.workers import Side
from paceline.discovery.heartbeats import announce
from paceline.engine.assembly import LoadedEngine
from paceline.telemetry import metering
from paceline.telemetry.provider import combine_observers, setup
from paceline.telemetry.worker_spans import VerifierSpans
from paceline.text.reuse import reusing_tokenizers
from paceline.verifier.assembly import (
    build_capacity_meter,
    build_grammar_compiler,
    build_target_tiers,
    build_verifier,
    describe,
    load,
)
from paceline.verifier.capture_assembly import build_capture
from paceline.verifier.capture_metrics import register_capture_metrics
from paceline.verifier.metrics import VerifierMetrics
from paceline.verifier.service import SERVICE_NAME, VerifierService, add_to

CAPACITY_TIMEOUT_S = 0.5  # a store that is down delays the start by this much


async def serve(config: VerifierConfig, port: Reservation, progress: Progress) -> int:
    """Serve until stopped (exit code 0) or until the engine fails (exit code 1). Errors from loading propagate."""
    thread = ComputeThread("engine")
    incarnation = uuid.uuid4().hex
    with exit_before_oom(progress), loading(), reusing_tokenizers(), Reminders(progress, "loading the model") as report:
        loaded = await thread.run(partial(load, config, report))
        capture = build_capture(config, loaded.engine) if isinstance(loaded, LoadedEngine) else None
        if capture is not None and isinstance(loaded, LoadedEngine):
            loaded = replace(loaded, engine=capture.engine)
        verifier = build_verifier(config, loaded, incarnation)
        description = describe(verifier, loaded)
        compiler = build_grammar_compiler(loaded)
    tracing = setup(config.telemetry, "verifier", incarnation)
    meters = metering.setup(config.telemetry, "verifier", incarnation)  # exports nothing without instruments
    if capture is not None:
        register_capture_metrics(capture, meters.meter)
    budget = f", {config.step_tokens} tokens per step" if isinstance(loaded, LoadedEngine) else ""
    progress(f"{verifier.info.model_id}: {verifier.info.kv_tokens} KV tokens{budget}")
    trust = load_worker_trust(config)
    with Reminders(progress, "mapping the prefix cache's memory"):
        tiers = build_target_tiers(config.cache, loaded, progress)
    if (capacity := build_capacity_meter(config.cache, loaded, tiers)) is not None:
        await capacity.measure(CAPACITY_TIMEOUT_S)
        progress(NOTE + format_capacities(total_capacities(capacity.capacities)))
    metrics = VerifierMetrics(verifier, tiers) if config.exposes_metrics else None
    spans = VerifierSpans(tracing).verify_step
    service = VerifierService(
        verifier,
        loaded.engine,
        description,
        loaded.tokenizer_files,
        thread=thread,
        compiler=compiler,
        connect=partial(trust.channel, side=Side.DRAFT),
        tiers=tiers,
        capacity=capacity,
        native_images=loaded.images if isinstance(loaded, LoadedEngine) else None,
        image_bytes=config.images.cache_bytes,
        observe=spans if metrics is None else combine_observers(spans, metrics.record_step),
    )
    server = create_worker_server(port, trust, Side.VERIFIER, SERVICE_NAME, add_to(service))

    def shut_down() -> None:
        if capture is not None:
            progress(capture.close())
        if not isinstance(loaded, LoadedEngine):
            loaded.engine.close()
        meters.shutdown()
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
