"""The requests that a prediction is based on: a sample of a prompts file, or of an audit log with its answers."""

import random
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from paceline.common.config.common import WEIGHTS
from paceline.common.files.prompts import Prompt
from paceline.common.types.errors import InvalidRequest, quoted
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import EVALUATION
from paceline.evaluation.advisor.recording import Exchange
from paceline.router.audit.reading import AuditedResponse, Search, read_events, read_responses
from paceline.router.audit.records import Record
from paceline.text.codec import TextCodec

DEFAULT_KIND, OTHER_KINDS = "unlabelled", "other"
MAX_KINDS = 12  # more would leave too few prompts for each
MAX_KIND_CHARS = 60
_LOGITS_OPTIONS = (
    "json_schema",
    "regex",
    "grammar",
    "presence_penalty",
    "frequency_penalty",
    "logit_bias",
    "bad_words",
)
_AUDITED_OPTIONS = ("temperature", "top_k", "top_p", "min_p", "seed")


def stratified_sample[T](items: Sequence[tuple[str, T]], limit: int) -> list[tuple[str, T]]:
    """Sample (kind, item) pairs in proportion to their kinds, interleaved, starting with one of each kind.

    The rarest kinds are merged if there are too many. A sample is a prefix of every larger one, so that raising the
    limit reuses the stored answers.
    """
    ranked = []
    for kind, group in _by_kind(items).items():
        random.Random(0).shuffle(group)  # noqa: S311
        ranked += [(index / len(group), (kind, item)) for index, item in enumerate(group)]
    return [entry for _, entry in sorted(ranked, key=lambda entry: entry[0])[:limit]]


def count_kinds[T](items: Sequence[tuple[str, T]]) -> dict[str, int]:
    """Count the items of each kind, under the names that a sample gives the kinds."""
    return {kind: len(group) for kind, group in _by_kind(items).items()}


def traffic_weights(exchanges: Sequence[Exchange]) -> list[float]:
    """Return how many requests each exchange stands for. A sample has every kind, and so too many of the rare ones."""
    sampled = Counter(exchange.kind for exchange in exchanges)
    return [exchange.kind_count / sampled[exchange.kind] or 1.0 for exchange in exchanges]


def _by_kind[T](items: Sequence[tuple[str, T]]) -> dict[str, list[T]]:
    counts = Counter(kind for kind, _ in items)
    named = dict(counts.most_common(MAX_KINDS if len(counts) <= MAX_KINDS else MAX_KINDS - 1))
    by_kind: dict[str, list[T]] = defaultdict(list)
    for kind, item in items:
        name = kind if len(kind) <= MAX_KIND_CHARS else kind[: MAX_KIND_CHARS - 1] + "…"
        by_kind[name if kind in named else OTHER_KINDS].append(item)
    return by_kind


def encode_prompt(kind: str, prompt: Prompt, codec: TextCodec, sampling: SamplingParams) -> Exchange:
    """Encode a conversation's first turn, as a chat if the model has a chat template."""
    if codec.chat_template is None:
        tokens = codec.encode("\n\n".join(message["content"] for message in prompt.messages()))
    else:
        tokens = codec.encode(codec.render_chat(prompt.messages()), special=False)
    truncation: dict[str, Any] = {
        name: value for name, value in codec.sampling.items() if name in {"top_k", "top_p", "min_p"}
    }
    seed = zlib.crc32(repr(tokens).encode())  # not the prompt's index, so that a stored answer outlives the sample
    return Exchange(kind, tuple(tokens), replace(sampling, seed=seed, **truncation))


def read_audited(
    folder: Path,
    model_id: str,
    wanted: Callable[[Record], bool],
    search: Search,
    *,
    limit: int,
    note: Callable[[str], None],
) -> list[Exchange]:
    """Return a sample of a model's audited responses, and note the caveats. Raises InvalidRequest if none is usable."""
    skipped = Counter[str]()
    usable = {}
    for response, record in read_events(folder, wanted, rounds=False, search=search):
        if record["kind"] == "end":
            if reason := _why_unusable(response, model_id):
                skipped[reason] += 1
            else:
                usable[record["session"]] = response.request["domain"] or DEFAULT_KIND
    traffic = [(kind, session) for session, kind in usable.items()]
    sample, counts = stratified_sample(traffic, limit), count_kinds(traffic)
    sessions = {session for _, session in sample}
    found = read_responses(folder, lambda request: request["session"] in sessions and wanted(request), search)
    responses = {response.request["session"]: response for response in found}
    exchanges = []
    for kind, session in sample:
        if session not in responses or (exchange := _audited_exchange(kind, responses[session])) is None:
            skipped["damaged or incomplete records"] += 1
            continue
        exchanges.append(replace(exchange, kind_count=counts[kind]))
        for warning in responses[session].warnings:
            note(warning)
        if _has_logits_processors(responses[session].request["options"]):
            note("some audited requests have a grammar, penalties or biases; drafters are scored without them")
    reasons = "; ".join(f"{reason} ({count})" for reason, count in skipped.most_common())
    if not exchanges:
        hint = f"left out: {reasons}" if reasons else "check the folder and the filters"
        problem = f"{quoted(str(folder))} has no finished requests to {model_id} with their token ids"
        raise InvalidRequest("--audit", problem=problem, hint=hint)
    if reasons:
        note(f"audited requests left out: {reasons}")
    return exchanges


def _why_unusable(response: AuditedResponse, model_id: str) -> str:
    request = response.request
    if response.outcome not in {"stop", "length"}:
        return "failed or cancelled"
    if request["model"] not in {model_id, *(f"{model_id}@{weights}" for weights in WEIGHTS)}:
        return f"answered by {request['model']}"
    if not request.get("prompt"):
        return f"the content policy is {request['content']}, which keeps no token ids"
    if request.get("purpose") == EVALUATION:
        return "sent by `paceline eval`"
    if request.get("replay_of") or request["choice"] or request["options"].get("verification_mode") == "rejection":
        return "a replay, an additional choice or a request in rejection mode"
    return ""


def _audited_exchange(kind: str, response: AuditedResponse) -> Exchange | None:
    tokens, request = response.tokens(), response.request
    output = tuple(token.id for index, token in enumerate(tokens) if token.index == index and token.id is not None)
    if response.findings or not output or len(output) < len(tokens):
        return None
    options = {name: value for name, value in request["options"].items() if name in _AUDITED_OPTIONS}
    return Exchange(kind, tuple(request["prompt"]), SamplingParams(max_tokens=len(output), **options), output)


def _has_logits_processors(options: Record) -> bool:
    return options.get("repetition_penalty", 1) != 1 or any(map(options.get, _LOGITS_OPTIONS))
