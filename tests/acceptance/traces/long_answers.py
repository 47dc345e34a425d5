"""The case `long`: a long answer has few spans, and keeps the model of every token."""

import json
import tempfile
from argparse import Namespace
from collections import Counter

from paceline.local.cluster import ClusterSpec
from paceline.telemetry import names
from paceline_client import AsyncClient, Generation, Speculation

from bench.lib import stats
from tests.acceptance.traces.jaeger import Jaeger
from tests.acceptance.traces.serving import ANSWER_TOKENS, MAX_SPANS, traced_cluster
from tests.e2e.hosting import HostedCluster
from tests.e2e.programs import paceline

LONG_TOKENS, QUICK_TOKENS = 32_000, 4_000
MAX_EXPORT_BYTES = 4 << 20  # gRPC's default, which OTLP receivers keep
MAX_TAG_BYTES = 32_766  # Lucene's limit on a term, for Jaeger with Elasticsearch
PAIR = ClusterSpec(model="fake:order=6,eos=0", draft_model="fake:order=6,eos=0,quality=0.9")

Provenance = list[tuple[int, int, str, str]]  # the index, id, model and source of each token


async def _generate(address: str, num_tokens: int) -> Generation:
    async with AsyncClient(address) as client:
        speculation = Speculation("fixed", 4, drafter="model")
        return await client.generate("Ride", max_tokens=num_tokens, temperature=1, seed=1, speculation=speculation)


async def _printed_by(*command: str) -> Provenance:
    result = await paceline(*command, "--json")
    if result.code:
        raise RuntimeError(f"paceline {command[0]} failed: {result.err}")
    tokens = json.loads(result.out)["tokens"]
    return [(token["index"], token["id"], token["model"], token["source"]) for token in tokens]


async def _check_answer(
    jaeger: Jaeger, hosted: HostedCluster, audit_folder: str, content: str, num_tokens: int
) -> bool:
    label = f"content {content}, {num_tokens:,} tokens"
    response = await _generate(hosted.address, num_tokens)
    request_id = response.started.request_id
    trace = jaeger.wait_for(names.REQUEST_ID, request_id, num_tokens)
    streamed = [
        (token.index, token.id, token.proposer_model_id or token.verifier_model_id, token.source.value)
        for token in response.tokens
    ]
    traced = await _printed_by("trace", request_id, f"--jaeger={jaeger.url}", f"--http={hosted.http}")
    audited = await _printed_by("audit", request_id, f"--folder={audit_folder}")
    expected = streamed if content == "text" else [(index, None, *origin) for index, _, *origin in streamed]
    authors = Counter(model for _, _, model, _ in traced)
    tag_bytes = [len(str(value).encode()) for span in trace.spans for value in span.tags.values()]
    print(f"\n{label}: {len(trace.spans)} spans, with {sum(tag_bytes) / 1e3:.0f} kB of tag values")
    print(", ".join(f"{count:,} by {model}" for model, count in authors.items()))
    bars = {
        "both models wrote tokens:": len(authors) == 2,
        "the trace, the SDK and the audit log agree on every token:": (traced, audited) == (expected, streamed),
        f"the largest tag, of {max(tag_bytes):,} bytes, fits {MAX_TAG_BYTES:,}:": max(tag_bytes) <= MAX_TAG_BYTES,
    }
    met = stats.bars(bars)
    if num_tokens == ANSWER_TOKENS:
        met &= stats.at_most(f"{label}, spans", len(trace.spans), MAX_SPANS)
    return met


async def check(jaeger: Jaeger, arguments: Namespace) -> bool:
    met = True
    for content in ("ids", "text"):
        with (
            tempfile.TemporaryDirectory(prefix="paceline-") as folder,
            traced_cluster(jaeger, PAIR, f"router.content={content}", f"router.audit.folder={folder}/log") as hosted,
        ):
            for num_tokens in (ANSWER_TOKENS, QUICK_TOKENS if arguments.quick else LONG_TOKENS):
                met &= await _check_answer(jaeger, hosted, f"{folder}/log", content, num_tokens)
    # A larger one would have been refused, and its tokens would be missing above.
    print(f"\nlargest export: {jaeger.relay.largest_export_bytes:,} bytes, of {MAX_EXPORT_BYTES:,} allowed")
    return met
