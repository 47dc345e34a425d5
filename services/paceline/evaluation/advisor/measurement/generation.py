"""Generates the target's answers by plain decoding, with continuous batching."""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from paceline.engine.interface import Engine, Slice
from paceline.evaluation.advisor.measurement.prefill import prefill, run_step
from paceline.evaluation.advisor.recording import Exchange

MAX_BATCH_SIZE = 64


class GenerationStep(NamedTuple):
    finished: list[tuple[int, tuple[int, ...]]]  # the index and the answer of each exchange that has just ended
    share_done: float


def generate(engine: Engine, exchanges: Sequence[Exchange]) -> Iterator[GenerationStep]:
    """Report after every prefill and decode step. Each exchange must fit the engine."""
    total_tokens = remaining_tokens = sum(len(item.prompt) + item.sampling.max_tokens for item in exchanges)
    waiting = deque(range(len(exchanges)))
    running: dict[int, list[int]] = {}
    while waiting or running:
        while waiting and len(running) < MAX_BATCH_SIZE:
            exchange = exchanges[waiting[0]]
            if not prefill(
                engine, str(waiting[0]), exchange.prompt, len(exchange.prompt) + exchange.sampling.max_tokens
            ):
                assert running, "an exchange does not fit an empty KV cache"
                break
            running[waiting.popleft()] = list(exchange.prompt)
            remaining_tokens -= len(exchange.prompt)
            yield GenerationStep([], 1 - remaining_tokens / total_tokens)
        slices = [
            Slice(
                str(index), len(tokens) - 1, (tokens[-1],), 1, exchanges[index].sampling, len(exchanges[index].prompt)
            )
            for index, tokens in running.items()
        ]
        finished = []
        remaining_tokens -= len(slices)
        for index, piece, result in zip(list(running), slices, run_step(engine, slices), strict=True):
            tokens = running[index]
            tokens += result.samples
            if tokens[-1] in engine.info.eos_token_ids or len(tokens) - piece.prompt_len == piece.sampling.max_tokens:
                engine.publish(piece.session_id, tokens, len(tokens) - 1)  # timing and features reuse the pages
                engine.free(piece.session_id)
                remaining_tokens -= piece.prompt_len + piece.sampling.max_tokens - len(tokens)
                finished.append((index, tuple(running.pop(index)[piece.prompt_len :])))
        yield GenerationStep(finished, 1 - remaining_tokens / total_tokens)
