"""The autoscaler's settings for a local cluster. Its own defaults describe a large model on a GPU."""

from typing import Any, cast

from paceline.local.spec import ClusterSpec, Configurations
from paceline.scaling.autoscaler.settings import AutoscalerConfig
from paceline.scaling.planning.settings import Goals, Profile
from paceline.speculation.cost import CostCurve
from paceline.types.workers import VerifierInfo

# A slow model's default targets are this multiple of its latencies when idle, which leaves room for batching.
TARGET_OVER_IDLE = 3
TYPICAL_PROMPT_TOKENS = 512
MIN_START_S = 10.0  # a worker starts more slowly under load than with the cluster
_MIN_STEP_MS = 0.001


def autoscaler_config(largest: ClusterSpec, verifier: VerifierInfo, start_s: float) -> AutoscalerConfig:
    """Fill what the user has not set from a running verifier, and limit the pools to those of ``largest``."""
    configs = Configurations(largest)
    profile = _measured_profile(configs, verifier)
    defaults = {
        **{f"profile.{key}": value for key, value in profile.model_dump(mode="json").items()},
        **_default_targets(configs, profile),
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


def _measured_profile(configs: Configurations, verifier: VerifierInfo) -> Profile:
    """The planner corrects the drafter's speed and acceptance rate from traffic, so they need only be in proportion."""
    nominal = Profile()
    curve = tuple((tokens, max(1e3 * step_s, _MIN_STEP_MS)) for tokens, step_s in verifier.cost_curve)
    step_ms = curve if len(curve) > 1 else nominal.step_ms
    scale = step_ms[0][1] / nominal.step_ms[0][1]
    max_sessions = verifier.max_sessions or nominal.max_sessions
    if verifier.kv_tokens:
        max_sessions = min(max_sessions, max(1, verifier.kv_tokens // TYPICAL_PROMPT_TOKENS))
    return Profile(
        step_ms=step_ms,
        context_ms=scale * nominal.context_ms,
        draft_ms=scale * nominal.draft_ms,
        draft_position_ms=scale * nominal.draft_position_ms,
        draft_token_ms=scale * nominal.draft_token_ms,
        k=min(nominal.k, configs.router.default_draft_tokens),
        step_tokens=nominal.step_tokens if configs.uses_vllm else configs.verifier.step_tokens,
        max_sessions=max_sessions,
    )


def _default_targets(configs: Configurations, profile: Profile) -> dict[str, Any]:
    step_s = CostCurve([(tokens, ms / 1e3) for tokens, ms in profile.step_ms]).seconds
    ttft_ms = max(Goals().ttft_ms, round(1e3 * TARGET_OVER_IDLE * step_s(TYPICAL_PROMPT_TOKENS)))
    itl_ms = max(Goals().itl_ms, round(1e3 * TARGET_OVER_IDLE * step_s(1)))
    router = configs.router
    return {"goals.ttft_ms": router.target_ttft_ms or ttft_ms, "goals.itl_ms": router.target_itl_ms or itl_ms}
