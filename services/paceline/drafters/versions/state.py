"""The drafter's versions and the changes between their states. No I/O.

canary ──▶ serving ──▶ superseded      at most one version is the canary, and at most one is serving
   └──────────┴──────▶ rolled_back     any version can turn out to be corrupt
"""

from collections.abc import Collection
from typing import Any, Literal, Self

from pydantic import Field

from paceline.common.config.base import StrictConfig, VersionedConfig
from paceline.common.types.errors import InvalidRequest
from paceline.speculation.steering import ANY, VersionOffer

BASE = "base"  # whatever the cluster drafts with when no version is serving
MAX_VERSIONS = 5
HEARTBEAT_S = 60.0
_BY_OPERATOR = "by the operator"  # stored as a reason, and read back
VersionState = Literal["canary", "serving", "superseded", "rolled_back", "corrupt"]


class Version(StrictConfig):
    model_id: str = Field(pattern=r"^learned-[\w-]+$")  # also the name of its folder
    checksum: str
    tenants: tuple[str, ...]  # that it or any of its ancestors learned from
    held_out_tau: float
    state: VersionState = "canary"
    reason: str = ""

    @property
    def lost_trial(self) -> bool:
        """Whether it was rolled back only for being too slow, so that more training may still make it win."""
        return self.state == "rolled_back" and self.reason != _BY_OPERATOR


class LearningState(VersionedConfig):
    """The contents of ``state.json``. Times are Unix times."""

    format_name = "learning state"

    format_version: int = 1
    model: str = ""
    model_id: str = ""
    base: str = ""  # checksum of the drafter that versions descend from
    tenants: tuple[str, ...] = ()  # this and the next two: see LearnerConfig
    share_drafter: bool = False
    canary_share: float = 0.5
    max_traffic_bytes: int = 0
    versions: tuple[Version, ...] = ()  # oldest first
    pinned: str = ""  # a model id, or BASE
    cycle: int = 1  # the running or next one
    num_fruitless: int = 0  # cycles and canaries without a gain since the last promotion
    paused_until: float = 0.0
    message: str = ""
    heartbeat_at: float = 0.0

    def changed(self, **fields: Any) -> Self:
        return self.model_copy(update=fields)

    def opted_in(self, tenants: Collection[str]) -> bool:
        return ANY in self.tenants or set(tenants) <= set(self.tenants)

    def newest(self, *states: VersionState) -> Version | None:
        return next((version for version in reversed(self.versions) if version.state in states), None)

    @property
    def live(self) -> list[Version]:
        """The versions that draft workers load, the canary first."""
        return list(filter(None, [self.newest("canary"), self.newest("serving")]))

    def may_continue_from(self, model_id: str) -> bool:
        """Whether training that began from this version may go on. The operator may have set it aside since."""
        return any(kept.model_id == model_id and (kept in self.live or kept.lost_trial) for kept in self.versions)

    def offer(self, version: Version) -> VersionOffer:
        return VersionOffer(
            version.model_id, self.model_id, frozenset([ANY] if self.share_drafter else version.tenants)
        )

    def marked(self, version: Version | None, state: VersionState, reason: str = "") -> Self:
        if version is None:
            return self
        new = version.model_copy(update={"state": state, "reason": reason})
        return self.changed(versions=tuple(new if old.model_id == new.model_id else old for old in self.versions))

    def with_canary(self, version: Version) -> Self:
        """Add a version. Beyond MAX_VERSIONS the oldest goes, except the serving one and the one to roll back to."""
        state = self.marked(self.newest("canary"), "rolled_back", "a better version was ready before its trial ended")
        kept = (state.newest("serving"), state.newest("superseded"))
        excess = [old for old in state.versions if old not in kept][: max(0, len(state.versions) + 1 - MAX_VERSIONS)]
        return state.changed(versions=(*(old for old in state.versions if old not in excess), version))

    def promoted(self, version: Version | None, reason: str) -> Self:
        return self.marked(self.newest("serving"), "superseded").marked(version, "serving", reason)

    def disqualified(self, version: Version, reason: str) -> Self:
        """Mark a version as corrupt. If it was serving, its predecessor takes over."""
        state = self.marked(version, "corrupt", reason)
        if state.newest("serving") == self.newest("serving"):
            return state
        return state.promoted(self._predecessor(version), f"replaces {version.model_id}").changed(pinned="")

    def restricted_to(self, tenants: tuple[str, ...]) -> Self:
        """Set the tenants that opted in, and drop the versions that learned from any other."""
        state = self.changed(tenants=tenants)
        for version in reversed(self.versions):
            if not state.opted_in(version.tenants):
                state = state.disqualified(version, "")
        return state.changed(versions=tuple(kept for kept in state.versions if state.opted_in(kept.tenants)))

    def pinned_to(self, name: str) -> Self:
        """Raises InvalidRequest unless ``name`` is BASE or an intact version."""
        choices = {BASE: None, **{kept.model_id: kept for kept in self.versions if kept.state != "corrupt"}}
        if name not in choices:
            raise InvalidRequest("version", expected=f"one of {', '.join(choices)}", got=name)
        state = self
        for version in self.versions:
            if version.state == "canary" or version.lost_trial:  # it may descend from the version that is replaced
                state = state.marked(version, "rolled_back", _BY_OPERATOR)
        return state.promoted(choices[name], "chosen by the operator").changed(pinned=name)

    def rolled_back(self) -> Self:
        """Withdraw the canary, or else the serving version, and pin the one before. Raises InvalidRequest."""
        if not self.live:
            raise InvalidRequest("rollback", problem="there is no canary or serving version to withdraw")
        previous = self._predecessor(self.live[0])
        state = self.marked(self.live[0], "rolled_back", _BY_OPERATOR)
        return state.pinned_to(previous.model_id if previous else BASE)

    def _predecessor(self, version: Version) -> Version | None:
        if version.state == "canary":
            return self.newest("serving")
        index = [other.model_id for other in self.versions].index(version.model_id)
        return self.changed(versions=self.versions[:index]).newest("superseded")

    def status(self, now: float) -> dict[str, Any]:
        is_running = now < self.heartbeat_at + 3 * HEARTBEAT_S
        return {
            "message": self.message if is_running else "the learner is not running, or cannot write its folder",
            "pinned": self.pinned,
            "versions": [
                version.model_dump(exclude={"checksum"}) | {"tenants": sorted(self.offer(version).tenants)}
                for version in self.versions
            ],
        }
