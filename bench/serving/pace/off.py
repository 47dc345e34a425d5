"""The case that compares the default settings with speculation off, on one cluster."""

from argparse import Namespace
from functools import partial

from bench.serving.pace.clients import http_chats
from bench.serving.pace.clusters import Endpoint
from bench.serving.pace.replayed import replay_cluster
from bench.serving.pace.samples import Load, Sample, Setting, judge, ratios, take_sample, tokens_per_s

DRAFTS = ("good", "useless")
MIN_RATIO = 0.97
_MAX_ANSWER_TOKENS = 384
_MAX_LOAD_TOKENS = 49152  # bounds the time of the largest loads


async def measure(arguments: Namespace) -> bool:
    print(f"SIMULATED step times; {arguments.model} with {arguments.draft_model}")
    print(f"chats of up to {_MAX_ANSWER_TOKENS} tokens, streamed over HTTP, each checked against the recording")
    met = True
    for drafts in arguments.drafts:
        async with replay_cluster(arguments, useless_drafts=drafts == "useless") as cluster:
            settings: dict[str, Setting] = {
                "default": partial(take_sample, http_chats, cluster.endpoint),
                "off": partial(_sample_without_drafts, cluster.endpoint),
            }
            for streams in arguments.off_streams:
                label = f"{drafts} drafts, {streams} at a time"
                max_tokens = min(_MAX_ANSWER_TOKENS, _MAX_LOAD_TOKENS // streams)
                samples = await cluster.compare(label, settings, streams, max_tokens)
                gains = ratios(tokens_per_s, samples["default"], samples["off"])
                met &= judge(f"{label}, default / off", gains, MIN_RATIO)
    return met


async def _sample_without_drafts(endpoint: Endpoint, load: Load) -> Sample:
    return await take_sample(http_chats, endpoint, [{**request, "speculation": {"mode": "off"}} for request in load])
