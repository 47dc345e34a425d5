"""Conversion of protobuf messages to the SDK's types."""

from __future__ import annotations

from collections.abc import Iterable

from paceline_client._proto import common_pb2, generation_pb2
from paceline_client._types import (
    Finish,
    FinishReason,
    Model,
    Route,
    SpeculationMetrics,
    Started,
    TokenLogprobs,
    TokenSource,
    Usage,
)

SOURCES: dict[int, TokenSource] = {
    common_pb2.TOKEN_SOURCE_ACCEPTED: TokenSource.ACCEPTED,
    common_pb2.TOKEN_SOURCE_CORRECTED: TokenSource.CORRECTED,
    common_pb2.TOKEN_SOURCE_BONUS: TokenSource.BONUS,
    common_pb2.TOKEN_SOURCE_TARGET_ONLY: TokenSource.TARGET_ONLY,
}
_REASONS: dict[int, FinishReason] = {
    common_pb2.FINISH_REASON_STOP: FinishReason.STOP,
    common_pb2.FINISH_REASON_LENGTH: FinishReason.LENGTH,
}


def parse_started(message: generation_pb2.Started) -> Started:
    return Started(
        request_id=message.request_id,
        session_id=message.session_id,
        model=message.model,
        fingerprint=message.fingerprint,
        numerics_class=message.numerics_class,
        prompt_token_ids=tuple(message.prompt_token_ids),
        seed=message.seed,
        lease_epoch=message.lease_epoch,
        route=_parse_route(message.route) if message.HasField("route") else None,
        traceparent=message.traceparent,
    )


def _parse_route(message: generation_pb2.Route) -> Route:
    failed = tuple((item.model, item.reason) for item in message.failed)
    return Route(message.alias, message.version, message.rule, failed)


def parse_finish(message: common_pb2.Finish) -> Finish:
    return Finish(
        reason=_REASONS.get(message.reason, FinishReason.UNKNOWN),
        stop_token_id=message.stop_token_id if message.HasField("stop_token_id") else None,
        stop_string=message.stop_string if message.HasField("stop_string") else None,
    )


def parse_logprobs(messages: Iterable[common_pb2.TokenLogprobs]) -> tuple[TokenLogprobs, ...]:
    return tuple(
        TokenLogprobs(entry.logprob, entry.rank, tuple(entry.top_ids), tuple(entry.top_logprobs)) for entry in messages
    )


def parse_usage(message: generation_pb2.Usage) -> Usage:
    return Usage(
        message.prompt_tokens,
        message.completion_tokens,
        message.cached_tokens,
        message.reasoning_tokens,
        message.accepted_prediction_tokens,
        message.rejected_prediction_tokens,
    )


def parse_metrics(message: generation_pb2.SpeculationMetrics, before: SpeculationMetrics) -> SpeculationMetrics:
    """Add the last stream's totals to the counts of the earlier streams."""
    return SpeculationMetrics(
        rounds=before.rounds + message.rounds,
        verify_rounds=before.verify_rounds + message.verify_rounds,
        drafted_tokens=before.drafted_tokens + message.drafted_tokens,
        verified_tokens=before.verified_tokens + message.verified_tokens,
        accepted_tokens=before.accepted_tokens + message.accepted_tokens,
        corrected_tokens=before.corrected_tokens + message.corrected_tokens,
        bonus_tokens=before.bonus_tokens + message.bonus_tokens,
        target_only_tokens=before.target_only_tokens + message.target_only_tokens,
        per_round_verified=before.per_round_verified + tuple(message.per_round_verified),
        per_round_accepted=before.per_round_accepted + tuple(message.per_round_accepted),
        missed_drafts=message.missed_drafts,
        draft_wait_us=message.draft_wait_us,
        verify_wait_us=message.verify_wait_us,
        router_us=message.router_us,
        network_us=message.network_us,
        queue_us=message.queue_us,
    )


def parse_models(message: generation_pb2.ListModelsResponse) -> tuple[Model, ...]:
    return tuple(
        Model(
            id=model.id,
            fingerprint=model.fingerprint,
            numerics_class=model.numerics_class,
            context_length=model.context_length,
            drafters=tuple(model.drafters),
            verifiers=model.verifiers,
            drafts=model.drafts,
            cost_curve=tuple((point.tokens, point.seconds) for point in model.cost_curve),
            engines=tuple(model.engines),
            identical_text=model.identical_text,
            unsupported_options=tuple(model.unsupported_options),
            routes_to=tuple(model.routes_to),
            is_default_route=model.is_default_route,
            takes_images=model.takes_images,
        )
        for model in message.models
    )
