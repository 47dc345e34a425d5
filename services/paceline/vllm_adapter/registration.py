"""Registers Paceline's speculative methods. vLLM calls ``register`` in each of its processes, by an entry point."""

from __future__ import annotations

import logging

from paceline.types.errors import InvalidRequest
from paceline.vllm_adapter.release import installed_release, require_supported

log = logging.getLogger(__name__)

VERIFIER_METHOD = "paceline_verifier"


def register() -> None:
    try:
        require_supported(installed_release())
    except InvalidRequest as error:  # vLLM itself must still start
        log.warning("Paceline's speculative methods are disabled: %s", error)
        return
    from vllm.v1.worker.gpu.spec_decode.speculator_config import register_speculative_method  # noqa: PLC0415

    register_speculative_method(VERIFIER_METHOD, "paceline.vllm_adapter.speculator.VerifierSpeculatorConfig")
