"""Loads recorded configuration keys through today's code, in each of the ways that a user can set them."""

import json
from pathlib import Path
from typing import Any

from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.common.config.draft import DraftConfig
from paceline.common.config.loading import load
from paceline.common.config.router import RouterConfig
from paceline.common.config.verifier import VerifierConfig
from paceline.local.spec import ClusterSpec, Configurations

_SERVICES: dict[str, Any] = {
    "verifier": VerifierConfig,
    "draft": DraftConfig,
    "router": RouterConfig,
    "autoscaler": AutoscalerConfig,
}


def load_config_key(service: str, key: str, value: object, scratch_file: Path) -> None:
    """Set a key by ``--set`` and by ``--config``, on the service and on ``paceline up``. Raises if one refuses it."""
    setting = f"{key}={json.dumps(value)}"
    for part in reversed(key.split(".")):
        value = {part: value}
    if service in _SERVICES:
        load(_SERVICES[service], None, [setting])
        scratch_file.write_text(json.dumps(value), encoding="utf-8")
        load(_SERVICES[service], str(scratch_file))
    if service != "autoscaler":
        Configurations(ClusterSpec(settings=(f"{service}.{setting}",))).check()
        scratch_file.write_text(json.dumps({service: value}), encoding="utf-8")
        Configurations(ClusterSpec(config=str(scratch_file))).check()
