"""Loads and runs a draft worker, once ``python -m paceline.draft`` has reserved its port."""

import uuid
from contextlib import closing
from functools import partial

from paceline.common.config.draft import DraftConfig
from paceline.common.runtime.machine.heap import loading
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.runtime.programs.command import Progress
from paceline.common.runtime.programs.memory_guard import exit_before_oom
from paceline.common.runtime.programs.process import WARNING
from paceline.common.runtime.programs.reminders import Reminders
from paceline.common.runtime.worker.lifecycle import create_worker_server, load_worker_trust, serve_until_stopped
from paceline.common.types.workers import Side
from paceline.discovery.heartbeats import announce
from paceline.draft.assembly import assemble, background_tasks_of, compilers_of, describe, redis_state_of
from paceline.draft.engine_thread import EngineThread
from paceline.draft.grammars import DraftGrammars
from paceline.draft.metrics import DraftMetrics
from paceline.draft.service import SERVICE_NAME, DraftService, add_to
from paceline.draft.worker import DraftWorker
from paceline.drafters.selection import default_drafter
from paceline.telemetry.provider import combine_observers, setup
from paceline.telemetry.worker_spans import DraftSpans
from paceline.text.reuse import reusing_tokenizers


async def serve(config: DraftConfig, reservation: Reservation, progress: Progress) -> int:
    """Load the drafters and serve. Returns 0 after a requested stop, or 1 after a drafter has failed permanently.

    Errors from ``assemble`` propagate.
    """
    thread = EngineThread()
    with (
        exit_before_oom(progress),
        loading(),
        reusing_tokenizers(),
        Reminders(progress, "loading the drafters") as report,
    ):
        offered = await thread.run(partial(assemble, config, report))
    incarnation = uuid.uuid4().hex
    compilers = compilers_of(offered)
    grammars = DraftGrammars(compilers, max_sessions=config.max_sessions)
    worker = DraftWorker(
        [entry.drafter for entry in offered],
        default_drafter(config),
        incarnation=incarnation,
        max_sessions=config.max_sessions,
        max_queue=config.max_queue,
        max_draft_tokens=config.max_draft_tokens,
        session_ttl_s=config.session_ttl_s,
        max_ahead_outcomes=config.max_ahead_outcomes,
        feature_wait_s=config.hidden.wait_ms / 1e3,
        compile_grammar=grammars.compile,
    )
    tracing = setup(config.telemetry, "draft", incarnation)
    metrics = None
    if config.exposes_metrics:
        metrics = DraftMetrics(worker, lambda: sum(entry.used_kv_tokens() for entry in offered))
    spans = DraftSpans(tracing).draft_run
    service = DraftService(
        worker,
        describe(config, offered, incarnation),
        threads={entry.drafter.name: thread for entry in offered if entry.has_engine},
        background_tasks=background_tasks_of(offered),
        redis_state=redis_state_of(offered),
        observe=spans if metrics is None else combine_observers(spans, metrics.run_ended),
    )
    if config.learn_folder:
        from paceline.draft.versions import VersionLoader  # noqa: PLC0415  # slow to import

        versions = VersionLoader(config, offered, service, thread, compilers)
        if shortage := await thread.run(versions.shortage):
            progress(f"{WARNING}{shortage}")
        service.add_runner(versions)
    trust = load_worker_trust(config)
    server = create_worker_server(reservation, trust, Side.DRAFT, SERVICE_NAME, add_to(service))
    with closing(grammars):
        return await serve_until_stopped(
            "draft",
            config,
            server,
            service,
            model_id=worker.model_id(""),
            shut_down=tracing.shutdown,
            pages={} if metrics is None else {"/metrics": metrics.text},
            announce=partial(announce, config, trust, Side.DRAFT),
        )
