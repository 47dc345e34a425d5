"""The autoscaler's settings for a local cluster. Its own defaults describe a large model on a GPU."""

from typing import Any, cast

from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.autoscaler.planning.settings import Goals
from paceline.common.types.workers import VerifierInfo
from paceline.local.spec import ClusterSpec, Configurations
from paceline.speculation.cost import CostCurve

# A slow model's default targets are this multiple of its latencies when idle, which leaves room for batching.
TARGET_OVER_IDLE = 3
TYPICAL_PROMPT_TOKENS = 512
MIN_START_S = 10.0  # a worker starts more slowly under load than with the cluster


def autoscaler_config(largest: ClusterSpec, verifier: VerifierInfo, start_s: float) -> AutoscalerConfig:
    """Fit the default goals to a running verifier, and limit the pools to those of ``largest``."""
    configs = Configurations(largest)
    defaults = {
        **_default_targets(configs, CostCurve(verifier.cost_curve)),
        "goals.verifiers.start_s": max(start_s, MIN_START_S),
        "goals.drafts.start_s": max(start_s, MIN_START_S),
        "router_ca_file": configs.router.ingress_tls.cert_file,
    }
    values = {
        "verifiers": {"deployment": "verifier"},
        "drafts": {"deployment": "draft" if largest.drafts else ""},
        "goals": {
            "verifiers": {"max": largest.verifiers},
            "drafts": {"max": largest.drafts} if largest.drafts else {"min": 0, "max": 0},
        },
    }
    return cast(AutoscalerConfig, configs.of("autoscaler", values, defaults))


def _default_targets(configs: Configurations, curve: CostCurve) -> dict[str, Any]:
    ttft_ms = max(Goals().ttft_ms, round(1e3 * TARGET_OVER_IDLE * curve.seconds(TYPICAL_PROMPT_TOKENS)))
    itl_ms = max(Goals().itl_ms, round(1e3 * TARGET_OVER_IDLE * curve.seconds(1)))
    router = configs.router
    return {"goals.ttft_ms": router.target_ttft_ms or ttft_ms, "goals.itl_ms": router.target_itl_ms or itl_ms}
