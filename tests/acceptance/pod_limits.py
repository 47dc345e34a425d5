"""Sends the largest permitted prompts and images to a router that has the chart's memory limit, in about five minutes.

`paceline serve` runs tiny random models with its defaults and two API keys. For `prompts`, the model has the demo's
tokenizer, and a KV cache that holds a long context. `frozen` stops one of two verifiers. A cgroup enforces the limit on
the router, Ray and the tokenising processes together. Where none can be created, their memory is only sampled, and the
report says so.
"""

import asyncio
import json
import random
import sys
import tempfile
import threading
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import psutil
import transformers
import yaml
from paceline.common.types.images import MAX_FILE_BYTES, MAX_PIXELS_BY_FORMAT
from paceline.engine.loader import resolver
from paceline.router.http.body import MAX_BODY_BYTES
from PIL import Image

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.cgroup import MemoryGroup, memory_group
from bench.lib.chat_stream import CHAT_ROUTE
from bench.lib.checkout import RunningCluster, paceline_up
from bench.lib.machine import ROOT
from bench.lib.pictures import file_of, image_part, sign
from bench.lib.report import benchmark_run
from tests.models.vision_kit import save_smolvlm

CONTEXT_LENGTHS = (131_072, 1_000_000)
CASES = ("prompts", "images", "frozen")
TENANTS = ("heavy", "light")
AT_ONCE = 4
NUM_FLOODING = 48  # largest files, which fill every buffer
FLOOD_INTERVAL_S = 0.25  # each body is then read in time, and the files pile up
MAX_REFUSAL_CPU_S = 2.0
NUM_QUEUED_IMAGES = 64
MAX_IMAGES_AHEAD = 2
MAX_PAUSE_S = 15.0  # a verifier counts as stalled after 5 s
TEXT_BYTES = MAX_BODY_BYTES - 4096
COMPLETIONS = "/v1/completions"
TIMEOUT_S = 900.0
SAMPLE_S = 0.02

Call = tuple[str, dict[str, Any]]  # a route and a body


class Router(NamedTuple):
    cluster: RunningCluster
    limit_bytes: int
    group: MemoryGroup | None

    def processes(self) -> list[psutil.Process]:
        router = self.cluster.service_processes()["router"]
        return [router, *router.children(recursive=True)]

    def cpu_s(self) -> float:
        return sum(sum(process.cpu_times()[:4]) for process in self.processes())


def _chart_limit_bytes() -> int:
    values = yaml.safe_load((ROOT / "deploy/helm/paceline/values.yaml").read_text())
    return int(values["router"]["resources"]["limits"]["memory"].removesuffix("Gi")) << 30


@contextmanager
def _serving(*options: str) -> Iterator[Router]:
    limit_bytes, is_ready = _chart_limit_bytes(), threading.Event()

    def confine(group: MemoryGroup) -> None:
        """Memory stays charged where it was allocated, so the router must be caught as it starts."""
        while not is_ready.wait(SAMPLE_S):
            if router := RunningCluster(psutil.Process(), {}).service_processes().get("router"):
                return group.add(router.pid)
        return None

    with memory_group(limit_bytes) as group, tempfile.NamedTemporaryFile("w", suffix=".yaml") as keys:
        print(*(f"pk-{tenant}-tenant: {tenant}" for tenant in TENANTS), sep="\n", file=keys, flush=True)
        if group is not None:
            threading.Thread(target=confine, args=(group,), daemon=True).start()
        with paceline_up(ROOT, [*options, f"--set=router.api_keys_file={keys.name}"], subcommand="serve") as cluster:
            is_ready.set()
            router = Router(cluster, limit_bytes, group)
            if group is not None and not {process.pid for process in router.processes()} <= group.pids():
                raise RuntimeError("some of the router's processes are outside its cgroup")
            print(f"the limit of {limit_bytes >> 20} MiB is {'enforced' if group else 'NOT enforced, only sampled'}")
            yield router


@asynccontextmanager
async def _client(router: Router) -> AsyncIterator[httpx.AsyncClient]:
    url, limits = router.cluster.addresses["http"], httpx.Limits(max_keepalive_connections=0)
    async with httpx.AsyncClient(base_url=url, timeout=TIMEOUT_S, limits=limits, trust_env=False) as http:
        yield http


async def _post(http: httpx.AsyncClient, tenant: str, call: Call) -> httpx.Response:
    headers = {"authorization": f"Bearer pk-{tenant}-tenant", "content-type": "application/json"}
    return await http.post(call[0], content=json.dumps(call[1], ensure_ascii=False), headers=headers)


def _peak_bytes(processes: Sequence[psutil.Process], replica: psutil.Process, done: threading.Event) -> int:
    """Return the most memory that was seen which no file backs, so that the kernel could not reclaim it."""
    peak = 0
    while not done.wait(SAMPLE_S):
        with suppress(psutil.NoSuchProcess):
            usages = [process.memory_info() for process in {*processes, *replica.children()}]
            peak = max(peak, sum(usage.rss - usage.shared for usage in usages))
    return peak


async def _send_at_once(
    router: Router, name: str, calls: Sequence[Call], *expected: int, interval_s: float = 0
) -> tuple[bool, float]:
    """Two tenants send, so that every tokenising process works. Returns the verdict, and CPU seconds for each call."""
    done, before_s = threading.Event(), router.cpu_s()
    with ThreadPoolExecutor(1) as sampler:
        peak = sampler.submit(_peak_bytes, router.processes(), router.cluster.router_replica(), done)
        try:
            async with _client(router) as http:
                posts = []
                for index, call in enumerate(calls):
                    posts.append(asyncio.create_task(_post(http, TENANTS[index % 2], call)))
                    await asyncio.sleep(interval_s)
                responses = await asyncio.gather(*posts)
        finally:
            done.set()
    cpu_s, statuses = (router.cpu_s() - before_s) / len(calls), [response.status_code for response in responses]
    print(f"{name}: statuses {dict(Counter(statuses))}, {cpu_s:.2f} CPU seconds each, peak {peak.result() >> 20} MiB")
    if errors := [response.text for response in responses if response.is_error]:
        print(f"  {errors[0][:150]}")
    fits = peak.result() <= router.limit_bytes and not (router.group and router.group.num_killed())
    label = f"{name}, status {' and '.join(map(str, expected))} within the memory limit"
    return stats.bars({label: set(statuses) == set(expected) and fits}), cpu_s


def _text(words: Sequence[str]) -> str:
    return "".join(random.choices(words, k=TEXT_BYTES // len(words[0].encode())))


def _chat(*parts: Any, **fields: Any) -> Call:
    content = [{"type": "text", "text": part} if isinstance(part, str) else part for part in parts]
    return CHAT_ROUTE, {"messages": [{"role": "user", "content": content}], "max_tokens": 1, **fields}


def _long_calls(variant: int) -> Iterator[tuple[str, Call, int]]:
    """Yield names, calls and statuses. Variants differ, since a tenant's identical texts share one job."""
    numbers = str(variant) + _text([f"{number} " for number in range(1000, 10_000)])
    cjk = _text(list(map(chr, range(0x4E00, 0x9000))))
    tool = {"type": "function", "function": {"name": "f", "description": numbers[:1_040_000]}}
    messages = [{"role": "user", "content": numbers[start : start + 4000]} for start in range(0, 4_100_000, 4000)]
    yield "numbers", (COMPLETIONS, {"prompt": numbers}), 400
    yield "words", _chat(_text(["the ", "and ", "but ", "sea ", "was ", "far "])), 400
    yield "no whitespace", _chat(_text("abcdefghijklmnop")), 400
    yield "CJK", _chat(cjk), 400
    yield "many messages", (CHAT_ROUTE, {"messages": messages}), 400
    yield "a tool", _chat("Hi", tools=[tool]), 400
    yield "a batch", (COMPLETIONS, {"prompt": [numbers[:2_000_000], numbers[2_000_000:]]}), 400
    yield "a prediction", _chat("Hi", prediction={"type": "content", "content": numbers}), 400
    yield "truncation", _chat(numbers, truncate_prompt_tokens=16), 200
    yield "/tokenize, CJK", ("/tokenize", {"prompt": cjk}), 200
    yield "/tokenize, spaces", ("/tokenize", {"prompt": str(variant) + " " * TEXT_BYTES}), 200
    yield "count_tokens", ("/v1/messages/count_tokens", {"messages": [{"role": "user", "content": numbers}]}), 200


def _save_tiny_model(folder: str, context_length: int) -> None:
    auto: Any = transformers
    tokenizer = auto.AutoTokenizer.from_pretrained(resolver.resolve("demo").folder)
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = auto.LlamaConfig(vocab_size=len(tokenizer), max_position_embeddings=context_length, **sizes)
    auto.LlamaForCausalLM(config).save_pretrained(folder)


def _prompts(context_length: int) -> bool:
    # Only tokenising nearly all of a largest prompt shows that it exceeds a million tokens.
    met, judge = True, stats.at_most if context_length == CONTEXT_LENGTHS[0] else stats.goal_at_most
    with tempfile.TemporaryDirectory() as folder:
        _save_tiny_model(folder, context_length)
        with _serving(folder, f"--set=verifier.engine.kv_tokens={context_length + 4096}") as router:
            for variants in zip(*map(_long_calls, range(AT_ONCE)), strict=True):
                kind, _, status = variants[0]
                if status == httpx.codes.OK and context_length != CONTEXT_LENGTHS[0]:  # their work is the same
                    break
                name = f"context {context_length}, {kind}"
                fits, cpu_s = asyncio.run(_send_at_once(router, name, [call for _, call, _ in variants], status))
                met &= fits
                if status != httpx.codes.OK:
                    met &= judge(f"{name}, CPU seconds", cpu_s, MAX_REFUSAL_CPU_S)
    return met


def _largest_files() -> Iterator[tuple[str, bytes]]:
    """Yield the kinds that take their decoders the most memory."""
    image = sign("HARBOR", "black", (8000, 8000))
    yield "progressive CMYK JPEG", file_of(image.convert("CMYK"), "JPEG", progressive=True)
    image.putalpha(image.convert("L"))
    largest = {
        kind: image.crop((0, 0, image.width, limit // image.width)) for kind, limit in MAX_PIXELS_BY_FORMAT.items()
    }
    yield "transparent WebP", file_of(largest["WEBP"], "WEBP", lossless=True, quality=0, method=0)
    yield "transparent TIFF", file_of(largest["TIFF"], "TIFF", compression="tiff_deflate", strip_size=1 << 30)
    yield "transparent AVIF", file_of(largest["AVIF"], "AVIF", speed=10, subsampling="4:4:4")
    yield "transparent PNG", file_of(image, compress_level=1)


def _uncached_call(part: Any) -> Call:
    return _chat(part, "What is written here?", cache_salt=uuid.uuid4().hex)  # the salt defeats every cache


async def _images(router: Router) -> bool:
    met = True
    for name, file in _largest_files():
        part = image_part(file.ljust(MAX_FILE_BYTES - 3, b"\0"))
        calls = [_uncached_call(part) for _ in range(AT_ONCE)]
        met &= (await _send_at_once(router, f"the largest {name}", calls, 200))[0]
    prompts = [next(call for kind, call, _ in _long_calls(variant) if kind == "CJK") for variant in range(AT_ONCE)]
    calls = [_uncached_call(part) for _ in range(AT_ONCE)]
    met &= (await _send_at_once(router, "those with overlong prompts", [*calls, *prompts], 200, 400))[0]
    for interval_s in (0, FLOOD_INTERVAL_S):
        name = f"{NUM_FLOODING} of those images, {interval_s} s apart"
        calls = [_uncached_call(part) for _ in range(NUM_FLOODING)]
        met &= (await _send_at_once(router, name, calls, 200, 429, interval_s=interval_s))[0]
    return met


async def _turns(router: Router) -> bool:
    """Count the large images that are answered between a small one's request and its answer."""
    salt = uuid.uuid4().hex  # or an earlier run's prefixes would be found on disk
    files = (file_of(sign(str(number), "blue", (4000, 3000)), "JPEG") for number in range(NUM_QUEUED_IMAGES))
    calls, met = [_chat(image_part(file), "What is this?", cache_salt=salt) for file in files], True
    async with _client(router) as http:
        large = [asyncio.create_task(_post(http, "heavy", call)) for call in calls]
        await asyncio.sleep(1)
        for colour in ("red", "green", "brown"):
            before, started_s = sum(task.done() for task in large), time.monotonic()
            call = _chat(image_part(Image.new("RGB", (96, 64), colour)), "What is this?", cache_salt=salt)
            (await _post(http, "light", call)).raise_for_status()
            finished = [task.result().raise_for_status() for task in large if task.done()]
            print(f"a small image beside {len(large) - before} large ones: {time.monotonic() - started_s:.1f} s")
            met &= stats.at_most("large images that finish meanwhile", len(finished) - before, MAX_IMAGES_AHEAD)
        for task in large:
            task.cancel()
        await asyncio.wait(large)
    return met


async def _frozen(router: Router) -> bool:
    async def ask(http: httpx.AsyncClient, word: str) -> None:
        (await _post(http, "light", _chat(image_part(sign(word, "red")), "What is this?"))).raise_for_status()

    verifier = router.cluster.service_processes()["verifier"]
    async with _client(router) as http:
        await asyncio.gather(*(ask(http, word) for word in "ABCD"))  # loads both verifiers' processors
        verifier.suspend()
        try:
            started_s = time.monotonic()
            await asyncio.gather(*(ask(http, word) for word in "VWXYZ"))
        finally:
            verifier.resume()
    return stats.at_most("seconds for five images beside a frozen verifier", time.monotonic() - started_s, MAX_PAUSE_S)


def main() -> int:
    transformers.logging.disable_progress_bar()
    options = base_parser(__doc__)
    options.add_argument("cases", nargs="*", choices=CASES, help="all by default")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as folder:
        cases = arguments.cases or CASES
        lengths = CONTEXT_LENGTHS[:1] if arguments.quick else CONTEXT_LENGTHS
        met = [_prompts(length) for length in lengths if "prompts" in cases]
        save_smolvlm(Path(folder))
        if "images" in cases:
            with _serving(folder) as router:
                met += [asyncio.run(run(router)) for run in (_images, _turns)]
        if "frozen" in cases:
            with _serving(folder, "--verifiers=2") as router:
                met.append(asyncio.run(_frozen(router)))
    return int(arguments.check and not all(met))


if __name__ == "__main__":
    sys.exit(main())
