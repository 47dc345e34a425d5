"""Configuration of the learner."""

from typing import Annotated

from pydantic import Field

from paceline.common.config.base import StrictConfig
from paceline.common.config.common import EngineConfig
from paceline.common.types.requests import TENANT_PATTERN


class LearnerConfig(StrictConfig):
    """The learner trains new versions of the draft model or hidden-state drafter on a cluster's traffic."""

    never_blank = ("max_bytes",)

    folder: str = ""
    """Shared folder for recorded traffic, training data and drafter versions. Set `learn_folder` of routers and draft
    workers to the same path."""
    tenants: tuple[Annotated[str, Field(pattern=rf"^({TENANT_PATTERN}|\*)$")], ...] = ()
    """Tenants that opted in; `*` matches all. Removing one deletes the data and versions that include it."""
    share_drafter: bool = False
    """Serve learned versions to all tenants, although their timing can reveal the text that they were trained on."""
    draft_model: str = ""
    """The draft model to fine-tune, which must have the weights of the draft workers' `engine.model`. If empty, a
    hidden-state drafter is trained."""
    checkpoint: str = ""
    """The DSpark or DFlash drafter that the cluster serves. Without it or `draft_model`, a first drafter is trained,
    and verifiers need `initial_projector`."""
    engine: EngineConfig = EngineConfig()
    """The target, under the verifiers' model id. It recomputes hidden states, and training uses the same device. For
    a draft model, only its tokenizer is read."""
    max_bytes: int = Field(40 << 30, ge=1 << 24)
    """Maximum size of the folder. The learner also uses at most half of the available disk space. The oldest training
    data is deleted first."""
    min_new_tokens: int = Field(20_000, ge=1, le=1_000_000)
    """Number of newly recorded output tokens that starts a training cycle. After a drift alert, a quarter is enough."""
    epochs: float = Field(2.0, gt=0, le=100)
    """Positions that a cycle trains on, as a multiple of its new output tokens."""
    min_gain: float = Field(0.02, ge=0)
    """Relative gain in accepted length on held-out requests that a version needs to become a canary."""
    canary_share: float = Field(0.5, gt=0, lt=1)
    """Fraction of its tenants' sessions that a canary serves."""
    low_priority: bool = True
    """Train only in idle CPU time. If false, training also progresses on a busy machine, and slows requests."""
