"""Starts training cycles, publishes their versions as canaries, and applies the routers' verdicts.

All progress is in the folder and every step can be repeated, so a kill or a full disk only delays the loop.
"""

import logging
from collections.abc import Callable
from functools import partial
from subprocess import Popen

from paceline.common.config.learner import LearnerConfig
from paceline.common.runtime.reloader import file_signature
from paceline.drafters.versions.folder import LearningFolder, checkpoint_files, checksum
from paceline.drafters.versions.state import HEARTBEAT_S, LearningState
from paceline.drafters.versions.traffic import MAX_FILES, TrafficFile, list_traffic
from paceline.training.learner.attempts import Attempts
from paceline.training.learner.responses import Census
from paceline.training.learner.run import OWN_NAME, CycleResult, Origin, Run, caches_by_age, remove

log = logging.getLogger(__name__)

NO_TENANTS = "no tenant has opted in: list those that agree to it in learner.tenants, or with --tenant"
MAX_PAUSE_S = 86_400.0
_PAUSE_FACTOR = 4.0
_DRIFT_DIVISOR = 4


class Learner:
    def __init__(self, config: LearnerConfig, start_cycle: Callable[[], Popen[bytes]]) -> None:
        self._config = config
        self._folder = LearningFolder(config.folder)
        self._start_cycle = start_cycle
        self._cycle: Popen[bytes] | None = None
        self._attempts: Attempts | None = None  # of the latest cycle
        self._census = Census()
        self._verified: set[object] = set()  # file signatures of intact versions
        self._rejection = ""  # why the latest cycle gave no version

    def tick(self, now: float) -> None:
        """Do whatever is due. Raises OSError or InvalidRequest, after which it can be called again."""
        self._folder.state_file.stat()  # if it is missing, every version would seem unused
        self._folder.update(self._check_versions)
        self._folder.update(self._settle_trial)
        state = self._folder.update(partial(self._publish, now))
        self._delete_unused(state)
        message = self._advance(state, now)
        if message.partition(":")[0] != state.message.partition(":")[0]:
            log.info("%s", message)
        if message != state.message or now > state.heartbeat_at + HEARTBEAT_S:
            self._folder.update(lambda latest: latest.changed(message=message, heartbeat_at=now))

    def stop_cycle(self) -> None:
        if self._cycle is not None:
            self._cycle.kill()
            self._cycle.wait()
            self._cycle = None
            assert self._attempts is not None
            self._attempts.stopped()

    def _check_versions(self, state: LearningState) -> LearningState:
        verified: set[object] = set()
        for version in (kept for kept in state.versions if kept.state != "corrupt"):
            path = self._folder.versions / version.model_id
            signature = tuple(file_signature(str(file)) for file in checkpoint_files(path))
            if signature in self._verified or checksum(path) == version.checksum:
                verified.add(signature)
            else:
                log.error("%s is corrupt, and will not be served", version.model_id)
                state = state.disqualified(version, "its files do not match their checksum")
        self._verified = verified
        return state

    def _settle_trial(self, state: LearningState) -> LearningState:
        if (canary := state.newest("canary")) is None:
            return state
        outcomes = [trial.outcome for trial in self._folder.read_trials(canary.model_id) if trial.outcome]
        if not outcomes:
            return state
        outcome = max(outcomes, key=lambda outcome: outcome.event == "rolled_back")
        log.info("%s is %s: %s", canary.model_id, outcome.event.replace("_", " "), outcome.message)
        if outcome.event == "promoted":
            return state.promoted(canary, outcome.message).changed(num_fruitless=0)
        # Such versions may go on gaining offline, but must not keep training busy for ever.
        return state.marked(canary, "rolled_back", outcome.message).changed(num_fruitless=state.num_fruitless + 1)

    def _publish(self, now: float, state: LearningState) -> LearningState:
        run = Run(self._folder, state.cycle)
        if _is_overruled(run, state) or (result := CycleResult.read(run.path)) is None:
            return state
        self.stop_cycle()
        version, num_fruitless = result.version, state.num_fruitless
        outcome = f"{version.model_id} is the canary" if version else "no gain"
        log.info("cycle %d: %s; %s", state.cycle, result.message, outcome)
        self._rejection = "" if version else f"cycle {state.cycle} gave no version: {result.message}"
        if version is None:
            num_fruitless += 1
        else:
            if run.drafter.exists():
                run.drafter.rename(self._folder.versions / version.model_id)
            state = state.with_canary(version)
        pause_s = min(MAX_PAUSE_S, result.duration_s * (_PAUSE_FACTOR ** min(max(0, num_fruitless - 1), 16) - 1))
        return state.changed(cycle=state.cycle + 1, num_fruitless=num_fruitless, paused_until=now + pause_s)

    def _delete_unused(self, state: LearningState) -> None:
        folder, run = self._folder, Run(self._folder, state.cycle)
        kept = {run.path, run.cache}
        kept.update(path for path, summary in caches_by_age(folder) if state.opted_in(summary.tenants))
        kept.update(folder.versions / version.model_id for version in state.versions)
        kept.update(folder.trials / version.model_id for version in state.live)
        for parent in (folder.runs, folder.caches, folder.versions, folder.trials):
            remove(*(path for path in set(parent.iterdir()) - kept if OWN_NAME.fullmatch(path.name)))
        for file in (*list_traffic(folder.traffic), *list_traffic(run.path)):
            if not state.opted_in([file.tenant]):
                file.path.unlink(missing_ok=True)

    def _advance(self, state: LearningState, now: float) -> str:
        """Start, restart or stop the cycle, and return what the learner is doing."""
        run = Run(self._folder, state.cycle)
        if _is_overruled(run, state) or not state.tenants:
            self.stop_cycle()
            run.discard_training()
        if state.pinned or not state.tenants:
            return "paused while a version is pinned: run `paceline learn unpin`" if state.pinned else NO_TENANTS
        if not run.path.exists():
            if reason := self._reason_to_wait(state, now):
                return f"{reason} ({self._rejection})" if self._rejection else reason
            self._folder.traffic.rename(run.path)
            self._folder.drift_alert.unlink(missing_ok=True)
        return self._supervise(run, now)

    def _supervise(self, run: Run, now: float) -> str:
        if self._attempts is None or self._attempts.run.path != run.path:
            self._attempts = Attempts(run, now)
        if self._cycle is not None and (exit_code := self._cycle.poll()):
            self._cycle = None
            self._attempts.failed(f"with exit code {exit_code}", now)
        if self._cycle is None:
            if reason := self._attempts.reason_to_wait(now):
                return reason
            self._cycle = self._start_cycle()
            self._attempts.started()
        return run.progress()

    def _reason_to_wait(self, state: LearningState, now: float) -> str:
        has_drifted = self._folder.drift_alert.exists()
        if now < state.paused_until and not has_drifted:
            minutes = (state.paused_until - now) / 60
            return (
                f"paused because training does not pay: trying again in {minutes:,.0f} minutes, or after a drift alert"
            )
        files = list(list_traffic(self._folder.traffic))
        if not files:
            return (
                f"waiting for traffic: send requests for {state.model_id} as a tenant that opted in, "
                "to a router with this learn_folder"
            )
        num_tokens = sum(file.num_output_tokens for file in files)
        needed = self._config.min_new_tokens // (_DRIFT_DIVISOR if has_drifted else 1)
        if num_tokens < needed and not _is_filling_up(files, state):
            return f"waiting for traffic: {num_tokens:,} of {needed:,} new output tokens"
        if lacking := self._census.shortfall(files):
            return f"waiting for more distinct prompts: {lacking}"
        return ""


def _is_filling_up(files: list[TrafficFile], state: LearningState) -> bool:
    return len(files) >= MAX_FILES or 2 * sum(file.path.stat().st_size for file in files) > state.max_traffic_bytes


def _is_overruled(run: Run, state: LearningState) -> bool:
    """Whether the run may descend from a version that the operator rejected. A pin can come and go between ticks."""
    parent = (Origin.read(run.path) or Origin()).parent
    return bool(state.pinned or (parent and not state.may_continue_from(parent)))
