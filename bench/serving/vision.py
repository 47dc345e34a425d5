"""Times questions about images with SmolVLM-500M beside transformers on the same cores, in about six minutes.

Paceline runs as `paceline serve` starts it, and is timed by a client over HTTP. transformers runs in this process in
bfloat16, with its Pillow processor. The sides take turns. Each picture is new to both, after one that warms them up.
"""

import asyncio
import sys
import time
import uuid
from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import httpx
import torch
import transformers
from paceline.engine.loader import resolver
from PIL import Image
from transformers.models.idefics3.image_processing_pil_idefics3 import Idefics3ImageProcessorPil

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.chat_stream import CHAT_ROUTE, stream_chat
from bench.lib.checkout import RunningCluster, paceline_up
from bench.lib.machine import ROOT
from bench.lib.pictures import huge_png, image_part, sign
from bench.lib.report import benchmark_run

MODEL = "HuggingFaceTB/SmolVLM-500M-Instruct"
SIGNS = (
    ("BIKE", "blue"),
    ("STOP", "red"),
    ("OPEN", "green"),
    ("MILK", "black"),
    ("TAXI", "orange"),
    ("EXIT", "purple"),
)
DESCRIBE = "Describe this image in as much detail as you can."
FOLLOW_UP = "What colour is the background?"
STORY = "Write a long story about a cyclist."
NUM_TOKENS = 128
TIMEOUT_S = 600.0


@dataclass(slots=True)
class Timed:
    times: list[float]  # of each piece of the output, since the request
    text: str = ""
    num_tokens: int = 0

    @property
    def token_s(self) -> float:
        return (self.times[-1] - self.times[0]) / (self.num_tokens - 1)


class Reference:
    """transformers' model, which is also the streamer that notes when its tokens appear."""

    def __init__(self) -> None:
        transformers.logging.disable_progress_bar()  # type: ignore[no-untyped-call]
        folder = resolver.resolve(MODEL).folder
        auto: Any = transformers.AutoModelForImageTextToText
        self.model = auto.from_pretrained(folder, dtype=torch.bfloat16)
        self.processor = transformers.AutoProcessor.from_pretrained(folder)  # type: ignore[no-untyped-call]
        self.processor.image_processor = Idefics3ImageProcessorPil.from_pretrained(folder)
        self._times: list[float] = []

    def describe(self, image: Image.Image) -> Timed:
        started = time.perf_counter()
        self._times = []
        chat = [{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": DESCRIBE}]}]
        text = self.processor.apply_chat_template(chat, add_generation_prompt=True)
        inputs = self.processor(text=text, images=[image], return_tensors="pt")
        self.model.generate(
            **inputs, do_sample=False, min_new_tokens=NUM_TOKENS, max_new_tokens=NUM_TOKENS, streamer=self
        )
        return Timed([at - started for at in self._times[1:]], num_tokens=NUM_TOKENS)  # the first is the prompt

    def put(self, _tokens: torch.Tensor) -> None:
        self._times.append(time.perf_counter())

    def end(self) -> None: ...


async def _ask(http: httpx.AsyncClient, messages: list[Any], num_tokens: int = NUM_TOKENS, **fields: Any) -> Timed:
    started = time.perf_counter()
    timed = Timed([])
    body = {"messages": messages, "temperature": 0, "min_tokens": num_tokens, "max_tokens": num_tokens, **fields}
    async for chunk in stream_chat(http, body):
        if chunk.get("usage"):
            timed.num_tokens = chunk["usage"]["completion_tokens"]
        elif text := chunk["choices"][0]["delta"].get("content"):
            timed.times.append(time.perf_counter() - started)
            timed.text += text
    return timed


def _question(image: Image.Image | bytes) -> dict[str, Any]:
    return {"role": "user", "content": [image_part(image), {"type": "text", "text": DESCRIBE}]}


async def _compare(http: httpx.AsyncClient, salt: str) -> bool:
    reference = Reference()
    samples: dict[str, list[float]] = defaultdict(list)
    for turn, (word, colour) in enumerate(SIGNS):
        if turn == 1:
            samples.clear()
        image = sign(word, colour)
        for side in stats.alternating(turn, ("Paceline", "transformers")):
            if side == "Paceline":
                timed = await _ask(http, [_question(image)], cache_salt=salt)
                history = [{"role": "assistant", "content": timed.text}, {"role": "user", "content": FOLLOW_UP}]
                second = await _ask(http, [_question(image), *history], 2, cache_salt=salt)
                samples["Paceline, second turn"].append(second.times[0])
            else:
                timed = reference.describe(image)
            samples[f"{side}, first token"].append(timed.times[0])
            samples[f"{side}, each later token"].append(timed.token_s)
    for name, seconds in samples.items():
        print(f"{name}: {stats.millis(seconds)} ms")
    first = samples["Paceline, first token"]
    speedup = stats.ratio(samples["transformers, each later token"], samples["Paceline, each later token"])
    return all(
        [
            stats.goal_at_most(
                "time to first token, against transformers",
                stats.ratio(first, samples["transformers, first token"]),
                1.1,
            ),
            stats.goal_at_most(
                "second turn, against the first", stats.ratio(samples["Paceline, second turn"], first), 0.2
            ),
            stats.goal_at_least("decoding speed, against transformers", speedup, 2),
        ]
    )


async def _stalls(http: httpx.AsyncClient, salt: str) -> None:
    """Print the gaps in a stream while another request's image, or a text of as many tokens, is being read."""
    others = {
        "an image": _question(sign("WAIT", "brown")),
        "a text": {"role": "user", "content": " ".join(str(number) for number in range(250))},
    }
    for name, other in others.items():
        stream = asyncio.create_task(_ask(http, [{"role": "user", "content": STORY}], 4 * NUM_TOKENS, cache_salt=salt))
        await asyncio.sleep(1)
        first_s = (await _ask(http, [other], 1, cache_salt=salt)).times[0]
        times = [at for at in (await stream).times if 1 < at < 1 + first_s]
        gaps = [later - earlier for earlier, later in pairwise(times)]
        print(f"gaps in a stream beside {name}, which takes {first_s:.1f} s: {stats.millis(gaps)} ms")


async def _refuse_huge(http: httpx.AsyncClient, cluster: RunningCluster) -> bool:
    def router_bytes() -> int:
        replica = cluster.router_replica()
        return sum(process.memory_info().rss for process in (replica, *replica.children(recursive=True)))

    before = router_bytes()
    started = time.perf_counter()
    response = await http.post(CHAT_ROUTE, json={"messages": [_question(huge_png(50_000, 40_000))]})
    duration_s = time.perf_counter() - started
    return all(
        [
            stats.bars({"2 billion pixels get status 400": response.status_code == httpx.codes.BAD_REQUEST}),
            stats.at_most("milliseconds to refuse them", 1e3 * duration_s, 100),
            stats.at_most("MB that the router grows", (router_bytes() - before) / 1e6, 50),
        ]
    )


async def _measure(cluster: RunningCluster) -> bool:
    salt = uuid.uuid4().hex  # or an earlier run's prefixes would be found on disk
    async with httpx.AsyncClient(base_url=cluster.addresses["http"], timeout=TIMEOUT_S, trust_env=False) as http:
        met = [await _refuse_huge(http, cluster), await _compare(http, salt)]
        await _stalls(http, salt)
    return all(met)


def main() -> int:
    with benchmark_run(base_parser(__doc__)) as arguments, paceline_up(ROOT, [MODEL], subcommand="serve") as cluster:
        met = asyncio.run(_measure(cluster))
    return int(arguments.check and not met)


if __name__ == "__main__":
    sys.exit(main())
