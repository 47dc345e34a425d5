"""Reads which tokens a model must not generate."""

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SuppressedTokens
from paceline.engine.loader.checkpoint.model_files import CONFIG, GENERATION, read_json
from paceline.engine.loader.defaults.gguf_metadata import small_metadata
from paceline.engine.loader.gguf.vocabulary import SUPPRESS_TOKENS
from paceline.engine.loader.resolver import LocalModel


def suppressed_tokens(model: LocalModel) -> SuppressedTokens:
    """Raises InvalidRequest if a list is malformed."""
    if (listed := small_metadata(model).get(SUPPRESS_TOKENS)) is not None:
        return SuppressedTokens(_token_ids(SUPPRESS_TOKENS, listed))
    name = GENERATION if (model.folder / GENERATION).is_file() else CONFIG  # as transformers chooses
    config = read_json(model.folder / name)
    return SuppressedTokens(
        always=_token_ids(f"{name}: suppress_tokens", config.get("suppress_tokens")),
        at_start=_token_ids(f"{name}: begin_suppress_tokens", config.get("begin_suppress_tokens")),
    )


def _token_ids(field: str, listed: object) -> tuple[int, ...]:
    if listed is None:
        return ()
    if not isinstance(listed, list) or not all(type(token) is int for token in listed):
        raise InvalidRequest(field, expected="a list of token ids", got=listed, hint="fix the model's file")
    return tuple(sorted(set(listed)))
