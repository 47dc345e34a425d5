"""The wall time of whole chat requests to the demo model, streamed over HTTP."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from bench.compare.cluster import connect
from bench.compare.trials import Measure
from bench.lib import stats
from bench.lib.arguments import NO_PREFIX_CACHING, mixed
from bench.speculation.pair.client import DEFAULT, PLAIN

NUM_PROMPTS = 35
OUTPUT_TOKENS = 16
_UP_OPTIONS = (
    "--model=demo",
    f"--set={NO_PREFIX_CACHING}",
    "--set=verifier.engine.kv_tokens=4096",
    # The versions would replace each other's packed weights, and only some would then run from a mapped file.
    "--set=verifier.engine.weight_cache_bytes=0",
)


@contextmanager
def start(checkout: Path) -> Iterator[dict[str, Measure]]:
    prompts = mixed(NUM_PROMPTS)
    with connect(checkout, _UP_OPTIONS) as connection:

        def measure(speculation: Mapping[str, object], turn: int) -> float:
            body = {
                "messages": [{"role": "user", "content": prompts[turn % NUM_PROMPTS]}],
                "max_tokens": OUTPUT_TOKENS,
                "temperature": 0,
                "ignore_eos": True,
                "speculation": {**speculation, "continuations": False},  # the prompts repeat
            }
            return stats.timed(lambda: connection.run([connection.stream("/v1/chat/completions", body)]))

        yield {
            "a request with plain decoding": partial(measure, PLAIN),
            "a request with default speculation": partial(measure, DEFAULT),
        }
