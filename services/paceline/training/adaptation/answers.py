"""Generates the target's answers as a chat client would get them: with the model's own sampling and reasoning."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from random import Random

from paceline.common.files.completions import CapturedCompletion
from paceline.engine.assembly import EngineSpec, LoadedEngine
from paceline.engine.kv_cache.plan import KvCosts
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel
from paceline.text.codec import TextCodec
from paceline.text.reasoning import thinking_variables
from paceline.training.capture.batching import Batcher
from paceline.training.capture.conversations import Conversation
from paceline.training.capture.dialogue import Dialogue, TurnRequest
from paceline.training.capture.recipe import CaptureRecipe
from paceline.training.prompts import everyday

MAX_LENGTH = 4096  # of a prompt and its answer
_MIN_KV_BYTES = 2 << 30
_MAX_ANSWER_TOKENS = 416
_TOP_LOGPROBS = 12
_CONCURRENCY = 32  # enough to make a CPU compute-bound; a kill loses the answers in progress
_SESSION_TOKENS = 512  # of a typical prompt and its answer, without the shared system prompt
_STEP_TOKENS = 256
_MAX_CHOICES = 8  # answers to each prompt, if there is time for more than one
_MAX_BUNDLED = 20_000
# Reasoning usually fills the whole answer. Without some turns that skip it, the draft would see no final replies.
_DIRECT_SHARE = 0.2


def bundled_conversations(seed: int = 0) -> list[Conversation]:
    stream = islice(everyday.conversations(Random(seed)), _MAX_BUNDLED)  # noqa: S311  # not a secret
    by_first_turn: dict[str, Conversation] = {}
    for entry in stream:
        by_first_turn.setdefault(entry["turns"][0], Conversation(tuple(entry["turns"])))
    return list(by_first_turn.values())


def target_spec(spec: EngineSpec, target: LocalModel) -> EngineSpec:
    """Limit the cache to what a full batch needs. The engine takes less if memory is short."""
    costs = KvCosts(footprint(target, spec.dtype).cache_shape)
    needed = costs.budget_for(_CONCURRENCY * _SESSION_TOKENS, _CONCURRENCY)
    return replace(spec, kv_max_bytes=max(_MIN_KV_BYTES, needed))


@dataclass
class _Chat(Dialogue):
    """Like a chat client, it follows up only on a finished answer, and does not send the reasoning back."""

    direct_share: float = _DIRECT_SHARE
    was_cut_short: bool = False

    def next_request(self) -> TurnRequest | None:
        return None if self.was_cut_short else super().next_request()

    def add_reply(self, prompt: Sequence[int], tokens: Sequence[int]) -> None:
        super().add_reply(prompt, tokens)
        self.was_cut_short = tokens[-1] not in self.eos_token_ids
        if markers := self.codec.chat_format.reasoning:
            self.replies[-1] = self.replies[-1].rpartition(markers.end)[2].strip()

    def _prompt(self) -> tuple[int, ...]:
        markers = self.codec.chat_format.reasoning
        rng = Random(f"{self.conversation.digest} {self.choice} {self.turn}")  # noqa: S311  # not a secret
        is_direct = markers is not None and rng.random() < self.direct_share
        variables = thinking_variables(markers, enabled=False) if is_direct else {}
        text = self.codec.render_chat(self.conversation.messages(self.replies), None, variables)
        return tuple(self.codec.encode(text, special=False))


def generate_answers(
    target: LoadedEngine,
    conversations: Iterable[Conversation],
    existing: Iterable[CapturedCompletion],
    should_continue: Callable[[int], bool],
    direct_share: Callable[[Conversation], float] = lambda _: _DIRECT_SHARE,
) -> Iterator[CapturedCompletion]:
    """Yield answers that are not among the ``existing`` ones. ``conversations`` is iterated several times.

    ``should_continue`` receives the number of tokens generated so far. When it declines, the answers in progress are
    yielded as far as they have got. ``direct_share`` is the probability that a turn skips reasoning.
    """
    requests = _first_requests(target, conversations, {answer.key for answer in existing}, direct_share)
    batcher = Batcher(target.engine, concurrency=_CONCURRENCY, step_tokens=_STEP_TOKENS, top_logprobs=_TOP_LOGPROBS)
    while should_continue(batcher.num_output_tokens):
        # One prefill at a time, so that the next finds the system prompt in the prefix cache.
        if batcher.has_capacity and not batcher.is_prefilling and (request := next(requests, None)):
            batcher.waiting.append(request)
        if not batcher.busy:
            return
        yield from batcher.step()
    yield from batcher.stop()


def _default_recipe(codec: TextCodec) -> CaptureRecipe:
    sampling = codec.sampling
    return CaptureRecipe(
        temperature=sampling.get("temperature", 1.0),
        top_p=sampling.get("top_p", 1.0),
        top_k=int(sampling.get("top_k", 0)),
        min_p=sampling.get("min_p", 0.0),
        samples=_MAX_CHOICES,
        max_tokens=_MAX_ANSWER_TOKENS,
    )


def _first_requests(
    target: LoadedEngine,
    conversations: Iterable[Conversation],
    answered: set[tuple[str, int, int]],
    direct_share: Callable[[Conversation], float],
) -> Iterator[TurnRequest]:
    codec = TextCodec(target.tokenizer_files)
    recipe = _default_recipe(codec)
    info = target.engine.info
    max_length = min(MAX_LENGTH, info.context_length, info.kv_tokens)
    for choice in range(recipe.samples):
        for conversation in conversations:
            if choice in recipe.choices(conversation) and (conversation.digest, choice, 0) not in answered:
                chat = _Chat(
                    conversation,
                    choice,
                    recipe,
                    codec,
                    max_length,
                    info.eos_token_ids,
                    direct_share=direct_share(conversation),
                )
                if request := chat.next_request():
                    yield request
