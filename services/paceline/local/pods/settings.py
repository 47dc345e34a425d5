"""What the chart tells a pod's `plan` container."""

import json
from collections.abc import Iterator, Mapping
from typing import Any, Literal

from pydantic import Field

from paceline.common.config.base import StrictConfig
from paceline.engine.loader import names


class PodPlan(StrictConfig):
    """The inputs of the choice of a drafter. All pods of a target get the same ones, so they choose alike."""

    drafter: Literal["none", "default", "auto", "mtp"] = "none"
    """`default` is `auto`, but downloads nothing for a local target. `mtp` insists on the target's own head."""
    verifier: dict[str, Any] = Field(default_factory=dict)
    """On CPUs, the verifiers' settings that matter to the choice."""
    draft: dict[str, Any] = Field(default_factory=dict)
    """The same for the draft workers."""
    verifier_mib: int = Field(0, ge=0)
    """The verifiers' memory."""
    draft_mib: int = Field(0, ge=0)
    """The draft workers' memory."""

    def may_download(self, target: str) -> bool:
        return self.drafter != "default" or names.parse(target).local_path is None


def as_settings(prefix: str, values: Mapping[str, Any]) -> Iterator[str]:
    """Yield nested values as ``ClusterSpec.settings``. Empty ones would count as the user's choice, so are left out."""
    for key, value in values.items():
        if isinstance(value, Mapping):
            yield from as_settings(f"{prefix}.{key}", value)
        elif value not in ("", [], None):
            yield f"{prefix}.{key}={json.dumps(value, ensure_ascii=False)}"
