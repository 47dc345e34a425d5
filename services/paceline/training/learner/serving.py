"""Takes over the folder and runs the loop."""

import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path

import filelock

from paceline.common.config.learner import LearnerConfig
from paceline.common.files import output_kinds
from paceline.common.files.outputs import check_output
from paceline.common.runtime.programs.interpreter import module_command
from paceline.common.runtime.programs.process import announce, handled_signals
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.errors import Described, InvalidRequest, Unavailable, reason_of
from paceline.drafters.versions.folder import PRIVATE, LearningFolder
from paceline.drafters.versions.identity import identity
from paceline.drafters.versions.state import LearningState
from paceline.training.learner.loop import NO_TENANTS, Learner
from paceline.training.learner.run import Run, remove

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
_TRAFFIC_DIVISOR = 128  # token ids are tiny beside their hidden states


def serve(config: LearnerConfig, *, supervised: bool = False) -> None:
    """Run until SIGINT or SIGTERM. Raises InvalidRequest, Unavailable or OSError only while it starts."""
    stopping, warn = threading.Event(), RateLimitedLogger(log)
    for number in handled_signals(signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopping.set())
    learner = Learner(config, partial(_start_cycle, config))
    with owning(config) as state:
        if supervised:
            announce("learner", "", "", state.model_id)
        log.info("%s", f"learning from the traffic of {', '.join(config.tenants)}" if config.tenants else NO_TENANTS)
        while not stopping.is_set():
            try:
                learner.tick(time.time())
            except (OSError, InvalidRequest) as error:
                warn("cannot use %s, and will try again: %s", config.folder, error)
            time.sleep(INTERVAL_S)
        learner.stop_cycle()
        with suppress(OSError):
            LearningFolder(config.folder).update(lambda last: last.changed(heartbeat_at=0.0))


@contextmanager
def owning(config: LearnerConfig) -> Iterator[LearningState]:
    """Lock the folder, and publish the settings that routers and draft workers read from it."""
    folder, (model_id, base) = LearningFolder(config.folder), identity(config)
    if not config.folder:
        raise InvalidRequest("folder", expected=output_kinds.LEARNER_FOLDER.expected, got=config.folder)
    check_output("folder", folder.root, output_kinds.LEARNER_FOLDER)

    def configure(state: LearningState) -> LearningState:
        if state.model_id and (state.model_id, state.base) != (model_id, base):
            got = Described(f"one for {state.model_id}{' with another checkpoint' * (state.base != base)}")
            raise InvalidRequest("folder", expected=f"a new folder, or one for {model_id}", got=got)
        restricted = state.restricted_to(config.tenants)
        learned = {tenant for version in state.versions for tenant in version.tenants}
        if learned and config.tenants and not any(restricted.opted_in([tenant]) for tenant in learned):  # a typo?
            expected = f"one that the versions learned from ({', '.join(sorted(learned))})"
            hint = "use another folder, or start once with tenants=[] to delete all that was learned"
            raise InvalidRequest("tenants", expected=expected, got=list(config.tenants), hint=hint)
        if not restricted.opted_in(state.tenants):
            run = Run(folder, state.cycle)
            remove(run.cache, run.path)
        settings = config.model_dump(include={"share_drafter", "canary_share"})
        max_traffic_bytes = config.max_bytes // _TRAFFIC_DIVISOR
        return restricted.changed(
            model=config.engine.model, model_id=model_id, base=base, max_traffic_bytes=max_traffic_bytes, **settings
        )

    with _lock(folder):
        state = folder.update(configure)
        for path in (folder.trials, folder.runs, folder.caches, folder.versions):
            path.mkdir(PRIVATE, exist_ok=True)
        yield state


def _lock(folder: LearningFolder) -> AbstractContextManager[object]:
    try:
        folder.root.mkdir(PRIVATE, parents=True, exist_ok=True)
        return filelock.FileLock(folder.root / ".learner.lock").acquire(blocking=False)
    except filelock.Timeout:
        raise Unavailable(f"another learner is using {folder.root}; stop it, or set learner.folder") from None
    except OSError as error:
        expected = f"a folder that user {os.getuid()} can write"
        raise InvalidRequest("folder", expected=expected, got=str(folder.root), hint=reason_of(error)) from error


def _start_cycle(config: LearnerConfig) -> subprocess.Popen[bytes]:
    command = module_command(
        "paceline.training.learner.cycle", config.model_dump_json(ensure_ascii=True), str(os.getpid())
    )
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)  # noqa: S603
    if config.low_priority:
        _lower_priority(process.pid)
    return process


def _lower_priority(pid: int) -> None:
    """Give a process only idle CPU time, and make it the first to go if memory runs out."""
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, 19)
        if sys.platform == "linux":
            os.sched_setscheduler(pid, os.SCHED_IDLE, os.sched_param(0))
    # With autogroups, Linux divides time among sessions first, whatever the priorities within them.
    for name, value in (("autogroup", "19"), ("oom_score_adj", "1000")):
        with suppress(OSError):
            Path(f"/proc/{pid}/{name}").write_text(value)
