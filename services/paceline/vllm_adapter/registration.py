"""Registers Paceline's speculative methods. vLLM calls ``register`` in each of its processes, by an entry point."""

import logging

from paceline.common.types.errors import InvalidRequest
from paceline.vllm_adapter.release import installed_release, require_supported

log = logging.getLogger(__name__)

VERIFIER_METHOD = "paceline_verifier"
PLUGIN_METHOD = "paceline"


def register() -> None:
    try:
        require_supported(installed_release())
    except InvalidRequest as error:  # vLLM itself must still start
        log.warning("Paceline's speculative methods are disabled: %s", error)
        return
    from vllm.v1.worker.gpu.spec_decode.speculator_config import register_speculative_method  # noqa: PLC0415

    # By name, so that a vLLM that uses neither method imports nothing more.
    register_speculative_method(VERIFIER_METHOD, "paceline.vllm_adapter.speculator.VerifierSpeculatorConfig")
    register_speculative_method(PLUGIN_METHOD, "paceline.vllm_adapter.plugin.config.PoolSpeculatorConfig")
