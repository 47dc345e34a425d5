"""Records a drafter's predictions at every position of one answer."""

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from paceline.common.config.draft import DraftConfig
from paceline.common.types.messages import PrefixDigest, SparseDistribution
from paceline.drafters.interface import Drafter, DraftRequest, DraftSession, FeatureDrafter, Features
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.drafters.translation.drafter import TranslatingDrafter
from paceline.drafters.translation.translator import Translator
from paceline.engine.interface import RUNNERS_UP, Engine, Slice
from paceline.evaluation.advisor.measurement.prefill import chunks, max_length, prefill, run_step
from paceline.evaluation.advisor.recording import MAX_DRAFT_TOKENS, Exchange, Prediction
from paceline.evaluation.advisor.workload import traffic_weights

_SESSION = "scoring"
_DIGITS = 5


def score_draft_model(
    engine: Engine, exchange: Exchange, num_choices: int = 1 + RUNNERS_UP, *, window_tokens: int = 0
) -> list[Prediction]:
    """Run a draft model over the whole answer in one pass, with the noise that the target sampled it with."""
    exchange = exchange.windowed(window_tokens)
    tokens, prompt_len = exchange.tokens[:-1], len(exchange.prompt)
    unknown = (position for position, token in enumerate(tokens) if token >= engine.info.vocab_size)
    tokens = tokens[: min(next(unknown, len(tokens)), max_length(engine))]
    predictions: list[Prediction] = []
    if len(tokens) >= prompt_len and prefill(engine, _SESSION, exchange.prompt, len(tokens)):
        for start, end in chunks(prompt_len - 1, len(tokens)):
            piece = Slice(_SESSION, start, tokens[start:end], end - start, exchange.sampling, prompt_len)
            (result,) = run_step(engine, [replace(piece, alternatives=num_choices)])
            predictions += map(_ranked, result.samples, result.distributions)
        engine.publish(_SESSION, tokens, len(tokens))
        engine.free(_SESSION)
    return predictions + [Prediction()] * (len(exchange.output) - len(predictions))


def _ranked(sample: int, likeliest: SparseDistribution) -> Prediction:
    ranked = {sample: 0.0} | dict(zip(likeliest.ids, likeliest.probabilities, strict=True))
    return Prediction(tuple(ranked), tuple(round(value, _DIGITS) for value in ranked.values()))


def score_translated_model(
    engine: Engine, translator: Translator, exchange: Exchange, *, window_tokens: int = 0
) -> list[Prediction]:
    """Draft one target token at every position, as a draft worker would.

    One pass would not do, since the draft model's tokens for a text change as the text grows.
    """
    # A new drafter, so that no answer calibrates the next one's scores.
    drafter = TranslatingDrafter(engine, translator, window_tokens=window_tokens)
    return score_block_drafter(drafter, exchange, max_tokens=1)


def steps_per_target_token(translator: Translator, exchanges: Sequence[Exchange]) -> float:
    """Return how many of its own tokens a draft model needs for each token of the answers."""
    weights = traffic_weights(exchanges)
    own = [max(1, len(translator.draft.encode(translator.draft_text(item.output)))) for item in exchanges]
    return fmean(own, weights) / fmean([len(item.output) for item in exchanges], weights)


def open_session(drafter: Drafter, session_id: str, exchange: Exchange, num_tokens: int) -> DraftSession:
    """Open a session on the first ``num_tokens`` of an exchange. The caller appends any others."""
    tokens = list(exchange.tokens[:num_tokens])
    session = DraftSession(
        session_id, 1, drafter.name, tokens, PrefixDigest(tokens), len(exchange.prompt), exchange.sampling, choice=0
    )
    drafter.open(session)
    return session


def score_block_drafter(
    drafter: Drafter, exchange: Exchange, target: Engine | None = None, *, max_tokens: int = MAX_DRAFT_TOKENS
) -> list[Prediction]:
    """Draft a block at every position. A hidden-state drafter needs the ``target``, loaded with its projector."""
    features, num_fed = b"", 0
    if isinstance(drafter, FeatureDrafter):
        assert target is not None
        features = _read_features(target, drafter.projector, exchange)
    session = open_session(drafter, _SESSION, exchange, len(exchange.prompt))
    predictions = []
    for token in exchange.output:
        base_len = len(session.tokens)
        if isinstance(drafter, FeatureDrafter) and target is not None and base_len - 1 > num_fed:
            row_bytes = target.info.features[drafter.projector]
            rows = features[num_fed * row_bytes : (base_len - 1) * row_bytes]
            drafter.feed([Features(_SESSION, num_fed, base_len - 1 - num_fed, rows, target.info.feature_dtype)])
            num_fed = base_len - 1
        (proposal,) = drafter.propose([DraftRequest(_SESSION, base_len, max_tokens)])
        predictions.append(Prediction(proposal.tokens, tuple(round(value, _DIGITS) for value in proposal.confidence)))
        session.tokens.append(token)
    drafter.close(_SESSION)
    return predictions


def _read_features(target: Engine, projector: str, exchange: Exchange) -> bytes:
    tokens = exchange.tokens
    fits = prefill(target, _SESSION, tokens, len(tokens))
    assert fits, "an exchange does not fit an empty KV cache"
    (features,) = target.read_features([target.locate_features(_SESSION, projector, 0, len(tokens) - 1)])
    target.free(_SESSION)
    return features


def ngram_drafter() -> NgramDrafter:
    defaults = DraftConfig()
    return NgramDrafter(defaults.ngram_min, defaults.ngram_max)
