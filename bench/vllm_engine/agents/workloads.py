"""Turns transcripts into the requests of concurrent agents, and into the answers and drafts of the device."""

import json
import random
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, count, zip_longest
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from paceline.vllm_adapter.widths import MAX_GRAPH_ROWS
from tokenizers import Tokenizer

from bench.lib.suffix_decoding import suffix_cache
from bench.lib.transcripts import END, Conversation
from bench.vllm_engine.agents import device
from bench.vllm_engine.agents.device import Answer, Drafts

MEAN_ACCEPTANCE = 0.8
COPIED_ACCEPTANCE = 0.95
LOOKUP_NGRAMS = (4, 3, 2)
SUFFIX_DEPTH = 24  # vLLM's default
MAX_DRAFTS = 31  # that `vllm serve` is tried with
MAX_PROMPT_TOKENS = 30_000
KV_SHARE = 0.8  # that the agents' prompts may fill
MESSAGE_TOKENS = 8  # of the template
RANDOM_TOKENS = 256  # of a prompt, and of its answer
CALL_SCHEMA = {
    "type": "object",
    "properties": {"name": {"type": "string"}, "arguments": {"type": "object", "additionalProperties": True}},
    "required": ["name", "arguments"],
    "additionalProperties": False,
}
_CALL = re.compile(r"<tool_call>\n(.*)\n</tool_call>")


@dataclass(slots=True)
class Turn:
    messages: Conversation
    context: list[int]  # about the prompt's tokens
    answer: list[int]
    scope: int = 0  # a conversation that several agents replay has a cache salt for each
    index: int = 0  # among all answers


@dataclass(slots=True)
class Workload:
    agents: list[list[Turn]]
    options: dict[str, Any] = field(default_factory=dict)  # of each request
    answers: list[Answer] = field(default_factory=list)

    @property
    def turns(self) -> list[Turn]:
        """In about the order in which they are served."""
        return [turn for turns in zip_longest(*self.agents) for turn in turns if turn is not None]


class Transcripts:
    def __init__(self, conversations: Sequence[Conversation], tokenizer: Tokenizer) -> None:
        self._conversations = conversations
        self._tokenizer = tokenizer
        self._turns: dict[int, list[Turn]] = {}

    def workload(self, num_agents: int, tokens_each: int, *, only_calls: bool = False) -> Workload:
        """Agents begin at evenly spread stages of their conversations, and go on to others until they have enough."""
        max_prompt = min(MAX_PROMPT_TOKENS, KV_SHARE * device.KV_TOKENS / num_agents)
        numbers = count()
        agents = []
        for agent in range(num_agents):
            turns: list[Turn] = []
            for turn in self._turns_from(numbers, agent / num_agents, max_prompt, only_calls=only_calls):
                turns.append(turn)
                if sum(len(taken.answer) for taken in turns) >= tokens_each:
                    break
            agents.append(turns)
        schema = {"type": "json_schema", "json_schema": {"name": "call", "schema": CALL_SCHEMA}}
        return Workload(agents, {"response_format": schema} if only_calls else {})

    def conversations(self) -> Iterator[list[Turn]]:
        return map(self._turns_of, range(len(self._conversations)))

    def has_calls(self) -> bool:
        return any(_CALL.search(message["content"]) for message in self._conversations[0])

    def _turns_from(
        self, numbers: Iterator[int], stage: float, max_prompt: float, *, only_calls: bool
    ) -> Iterator[Turn]:
        for number in numbers:
            scope, index = divmod(number, len(self._conversations))
            if scope > len(self._conversations):
                raise SystemExit(f"too few conversations have prompts of at most {max_prompt:.0f} tokens")
            turns = [turn for turn in self._turns_of(index) if len(turn.context) <= max_prompt]
            for turn in turns[int(stage * len(turns)) :]:
                answer = self._call_of(turn) if only_calls else turn.answer
                if 1 < len(answer) < device.FIRST_ANSWER:
                    yield Turn(turn.messages, turn.context, answer, scope)
            stage = 0.0

    def _call_of(self, turn: Turn) -> list[int]:
        call = _CALL.search(self._tokenizer.decode(turn.answer, skip_special_tokens=False))
        return [] if call is None else self._tokenizer.encode(json.dumps(json.loads(call[1])) + END).ids

    def _turns_of(self, index: int) -> list[Turn]:
        if index not in self._turns:
            messages = [
                message | {"tool_call_id": "call"} if message["role"] == "tool" else message
                for message in self._conversations[index]
            ]
            turns = self._turns[index] = []
            context: list[int] = []
            for number, message in enumerate(messages):
                tokens = self._tokenizer.encode(message["content"] + END).ids
                if message["role"] == "assistant" and number:
                    turns.append(Turn(messages[:number], list(context), tokens))
                context += [0] * MESSAGE_TOKENS + tokens
                if len(context) > MAX_PROMPT_TOKENS:
                    break
        return self._turns[index]


def random_workload(num_agents: int, tokens_each: int, tokenizer: Tokenizer) -> Workload:
    """Words in random order, of which nothing can be copied."""
    rng = random.Random(num_agents)  # noqa: S311
    words = sorted(token for text, token in tokenizer.get_vocab().items() if re.fullmatch("Ġ[a-z]+", text))

    def turn() -> Turn:
        prompt, answer = (rng.choices(words, k=RANDOM_TOKENS) for _ in range(2))
        message = {"role": "user", "content": tokenizer.decode(prompt)}
        return Turn([message], prompt, answer + tokenizer.encode(END).ids)

    return Workload([[turn() for _ in range(max(1, tokens_each // RANDOM_TOKENS))] for _ in range(num_agents)])


def add_answers(workload: Workload, first_index: int, *, with_suffix: bool) -> None:
    """Draw the head's luck at each position once, so that all servers have the same."""
    turns = workload.turns
    copied = _copied(turns)
    share = float(np.concatenate(copied).mean())
    other_acceptance = max(0.0, (MEAN_ACCEPTANCE - COPIED_ACCEPTANCE * share) / (1 - share))
    suffix_runs = _suffix_runs(turns) if with_suffix else [[0] * len(turn.answer) for turn in turns]
    rng = np.random.default_rng(0)
    for index, (turn, is_copied, suffix) in enumerate(zip(turns, copied, suffix_runs, strict=True), first_index):
        turn.index = index
        draws = rng.random(len(turn.answer))
        rates = MEAN_ACCEPTANCE, np.where(is_copied, COPIED_ACCEPTANCE, other_acceptance)
        runs = [*(_runs(draws < rate) for rate in rates), suffix]
        workload.answers.append(Answer(np.array(turn.answer, np.int32), np.array(runs, np.int32)))


def _runs(is_right: NDArray[np.bool_]) -> list[int]:
    backwards = accumulate(is_right[::-1].tolist(), lambda run, right: (run + 1) * right, initial=0)
    return list(backwards)[:0:-1]


def _copied(turns: Sequence[Turn]) -> list[NDArray[np.bool_]]:
    """Whether each token followed the latest occurrence of its longest n-gram, in the prompt or an earlier answer."""
    answered: dict[tuple[int, ...], int] = {}
    contexts: dict[tuple[int, int], tuple[dict[tuple[int, ...], int], int]] = {}
    copied = []
    for turn in turns:
        key = id(turn.messages[0]), turn.scope
        own, num_indexed = contexts.get(key, ({}, 0))
        text = turn.context + turn.answer
        flags = []
        for position in range(min(num_indexed, len(turn.context)), len(text)):
            ngrams = [tuple(text[position - n : position]) for n in LOOKUP_NGRAMS]
            learned = dict.fromkeys(ngrams, text[position])
            if position >= len(turn.context):
                guesses = (table[ngram] for ngram in ngrams for table in (own, answered) if ngram in table)
                flags.append(next(guesses, None) == text[position])
                answered |= learned
            own |= learned
        contexts[key] = own, len(text)
        copied.append(np.array(flags))
    return copied


def _suffix_runs(turns: Sequence[Turn]) -> list[list[int]]:
    """vLLM's kernels need a GPU, so the drafts are those of the library that they follow, without its limits."""
    caches = {scope: suffix_cache(SUFFIX_DEPTH + MAX_DRAFTS) for scope in {turn.scope for turn in turns}}
    all_runs = []
    for number, turn in enumerate(turns):
        cache = caches[turn.scope]
        cache.start_request(number, turn.context)
        text = turn.context[-SUFFIX_DEPTH:]
        runs = []
        for position, token in enumerate(turn.answer):
            draft = cache.speculate(number, text[-SUFFIX_DEPTH:], MAX_DRAFTS, MAX_DRAFTS, min_token_prob=0.0).token_ids
            pairs = zip(draft, turn.answer[position:], strict=False)
            runs.append(next((run for run, (ours, theirs) in enumerate(pairs) if ours != theirs), len(draft)))
            cache.add_active_response(number, [token])
            text.append(token)
        cache.stop_request(number)
        all_runs.append(runs)
    return all_runs


class Estimate(NamedTuple):
    tokens_per_s: float
    num_drafts: int


def best_length(workload: Workload, drafts: Drafts) -> Estimate:
    """Return the draft length with which `vllm serve` decodes fastest, by the device's own times and luck."""
    num_agents = len(workload.agents)
    num_tokens = sum(len(answer.tokens) for answer in workload.answers)
    context = round(sum(len(turn.context) * len(turn.answer) for turn in workload.turns) / num_tokens)
    all_runs = [answer.runs[drafts].tolist() for answer in workload.answers]

    def estimate(length: int) -> Estimate:
        num_steps = 0
        for runs in all_runs:
            position = 1
            while position < len(runs):
                position += 1 + min(length, runs[position])
                num_steps += 1
        rows = num_agents * (length + 1)
        step_s = device.forward_s([length + 1] * num_agents, [context] * num_agents, rows)
        step_s += device.PIECEWISE_DEVICE_S if rows > MAX_GRAPH_ROWS else 0.0
        step_s += 0.0 if drafts is Drafts.SUFFIX else device.head_s(length, num_agents, rows, num_agents * context)
        return Estimate(num_agents * num_tokens / num_steps / step_s, length)

    return max(map(estimate, range(1, MAX_DRAFTS + 1)))
