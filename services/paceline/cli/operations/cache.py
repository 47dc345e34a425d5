"""``paceline cache``: inspect and maintain the prefix cache."""

import asyncio
import dataclasses
import json
import math
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import click
import grpc
from paceline_client import AsyncClient, Speculation

from paceline.cache.prefixes import maintenance
from paceline.cache.prefixes.plan import INDEX_SOURCE, RECOVERY_SOURCE, CachePlan
from paceline.cache.prefixes.segment_file import Frame
from paceline.cache.prefixes.store import RecordLocation
from paceline.cache.prefixes.usage_report import total_capacities
from paceline.cache.targets.layout import MANIFEST_FILE
from paceline.cli.common.ingress_tls import IngressTls, tls_options
from paceline.cli.common.model_sizes import BUILTIN_MODEL_NAMES, model_size
from paceline.cli.common.options import MAX_CONCURRENCY, POSITIVE, address_option, json_option, model_option
from paceline.cli.common.router_http import DEFAULT_HTTP_URL, TIMEOUT_S, RouterHttp
from paceline.cli.operations.drain import load_trust, require_address, tls_option, token_option, worker_failure
from paceline.cli.operations.status import (
    STATUS_PATH,
    cache_usage_lines,
    format_cache_tiers,
    parse_cache_tiers,
    sum_cache_usage,
)
from paceline.common.files.prompts import Prompt, PromptFormat, read_prompts
from paceline.common.redis_client.address import Address
from paceline.common.redis_client.discovery import usage
from paceline.common.runtime.programs.prompt_options import prompt_format_options
from paceline.common.runtime.rpc.trust import Trust
from paceline.common.terminal.errors import BadInput, Failure, handle_cli_errors
from paceline.common.terminal.json_output import print_json
from paceline.common.terminal.progress import Step, count_progress, percent_progress
from paceline.common.terminal.sizes import format_bytes
from paceline.common.types import wire
from paceline.common.types.errors import Described, InvalidRequest, PacelineError
from paceline.engine.kv_cache.sizes import PAGE, block_pages
from paceline.evaluation.conversations import PromptOptions, run_conversation
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub

REDIS_TIMEOUT_S = 2.0
KEY_DISPLAY_CHARS = 16  # hex digits of a key to display
_KV_ELEMENT_BYTES = 2  # per KV cache element, in bfloat16

_folder_argument = click.argument("folder", type=click.Path(path_type=Path))


@click.group("cache")
def command() -> None:
    """Inspect and maintain the prefix cache that verifiers keep on disk (`verifier.cache.folder`).

    These commands are safe to run while verifiers use the folder.
    """


@command.command("stats")
@click.argument("folder", type=click.Path(path_type=Path), required=False)
@click.option("--http", default=DEFAULT_HTTP_URL, show_default=True, metavar="URL", help="HTTP URL of the router.")
@click.option("--api-key", metavar="KEY", help="Admin API key. [default: $PACELINE_API_KEY]")
@click.option("--verifier", metavar="HOST:PORT", help="Show this verifier's per-tier and per-tenant counters instead.")
@token_option
@tls_option
@json_option
@handle_cli_errors
def stats(
    folder: Path | None,
    *,
    http: str,
    api_key: str | None,
    verifier: str | None,
    cluster_token_file: str,
    tls_folder: str,
    as_json: bool,
) -> None:
    """Show the size, age and reuse of the prefix cache in FOLDER.

    Without FOLDER, shows every cache tier of the running cluster that this machine can reach. With --verifier, shows
    that verifier's counters since startup, by tier and by tenant.
    """
    if folder is not None and verifier is not None:
        raise InvalidRequest("FOLDER", expected="either a folder or --verifier", got=Described("both"))
    if verifier is not None:
        _print_tiers(
            asyncio.run(_describe_cache(verifier, load_trust(cluster_token_file, tls_folder))), as_json=as_json
        )
        return
    if folder is not None:
        held = _folder_usage(folder)
        click.echo(json.dumps(dataclasses.asdict(held)) if as_json else "\n".join(_folder_lines(held)))
        return
    counters = RouterHttp(http, api_key).get_json(STATUS_PATH)
    tiers = parse_cache_tiers(counters)
    if tiers is None:
        raise Failure(f"{http}: cache statistics require an admin key; see --api-key")
    found = [(tier, *_tier_usage(tier)) for tier in tiers if tier["place"]]
    summed = sum_cache_usage(counters)
    if as_json:
        stores = [
            {**tier, **fields, "trouble": tier["trouble"] or failure}
            | {key: tokens.get(tier["name"], 0) for key, tokens in (summed or {}).items()}
            for tier, fields, _, failure in found
        ]
        click.echo(json.dumps(stores))
        return
    click.echo("\n".join([format_cache_tiers(tiers), *cache_usage_lines(summed)]))
    for tier, _, lines, failure in found:
        click.echo("\n".join([f"\n{tier['name']:<10} {tier['place']}", *(lines or [f"           {failure}"])]))


def _tier_usage(tier: Mapping[str, str]) -> tuple[dict[str, Any], list[str], str]:
    """Return a tier's usage as JSON fields and as text lines, and an error message if it is unreachable."""
    try:
        if tier["name"] == "folder":
            held = _folder_usage(Path(tier["place"]))
            return dataclasses.asdict(held), _folder_lines(held), ""
        if "/" in tier["place"] and not tier["place"].startswith("/"):  # Sentinels that have not named a primary
            return {}, [], tier["trouble"]
        scheme = "unix" if tier["place"].startswith("/") else "redis"
        used = usage(Address.parse(f"{scheme}://{tier['place']}"), time.monotonic() + REDIS_TIMEOUT_S)
    except (PacelineError, OSError) as error:
        return {}, [], str(error) or "timed out"
    limit = f" of {format_bytes(used.max_size)}" if used.max_size else ""
    return (
        dataclasses.asdict(used),
        [f"entries    {used.entries:,}", f"size       {format_bytes(used.size)}{limit}"],
        "",
    )


def _folder_usage(folder: Path) -> maintenance.FolderUsage:
    held = maintenance.FolderUsage()
    with percent_progress() as show:
        for location, frame in maintenance.entries(folder, show):
            held.add(location, frame)
    return held


def _folder_lines(held: maintenance.FolderUsage) -> list[str]:
    lines = [
        f"records    {held.records:,}, {held.used:,} of them read since they were written",
        f"size       {format_bytes(held.size)}",
    ]
    return [*lines, f"oldest     {_format_time(held.oldest)}"] if held.oldest is not None else lines


def _print_tiers(cache: pb.CacheDescription, *, as_json: bool) -> None:
    tiers = {tier.name: dict(sorted(tier.counters.items())) for tier in cache.tiers}
    tenants = {entry.tenant: {"bytes": entry.bytes, "hits": entry.hits} for entry in cache.tenants}
    own = wire.from_cache_usage(cache.usage)
    summed = {"capacity_tokens": total_capacities(own.capacities), "prompt_tokens": own.prompt_tokens}
    if as_json:
        print_json({"tiers": tiers, "tenants": tenants, **summed})
        return
    if not tiers:
        click.echo("no cache tiers are enabled: verifier.cache.memory_bytes is 0")
    for line in cache_usage_lines(summed if cache.HasField("usage") else None):
        click.echo(line)
    for name, counters in tiers.items():
        size = [format_bytes(counters.pop("bytes"))] if "bytes" in counters else []
        click.echo(f"{name:<10} {', '.join([*size, *(f'{count:,} {counter}' for counter, count in counters.items())])}")
    for name, part in tenants.items():
        click.echo(f"tenant {name or '(none)'}: {format_bytes(part['bytes'])} in memory, {part['hits']:,} block hits")


async def _describe_cache(address: str, trust: Trust) -> pb.CacheDescription:
    """Fetch a verifier's cache counters. Raises InvalidRequest, BadInput or Failure if that is not possible."""
    require_address(address)
    async with trust.channel(address) as channel:
        stub: Any = VerifierServiceStub(channel)  # type: ignore[no-untyped-call]
        try:
            found: pb.CacheDescription = await stub.DescribeCache(pb.DescribeCacheRequest(), timeout=TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                raise BadInput(f"{address}: expected a verifier, got another server") from error
            raise worker_failure(address, trust, error) from error
    return found


@command.command("ls")
@_folder_argument
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@handle_cli_errors
def ls(folder: Path, *, as_json: bool) -> None:
    """List the records in FOLDER, oldest first: key, size in bytes, segment, write time, and whether it was read."""
    with percent_progress() as show:
        found = maintenance.entries(folder, show)
    for location, frame in found:
        if as_json:
            click.echo(json.dumps(_record_json(location, frame)))
        else:
            used = "used" if frame.used else "-"
            click.echo(
                f"{_short_key(frame)} {location.length:>11,} {location.segment} {_format_time(frame.created_at)} {used}"
            )


@command.command("verify")
@_folder_argument
@json_option
@handle_cli_errors
def verify(folder: Path, *, as_json: bool) -> None:
    """Check every record in FOLDER, and list and drop the corrupt ones. Exits 1 if there are any."""
    if (folder / MANIFEST_FILE).exists():
        raise BadInput(f"{folder} is a target cache (training data); use `paceline dataset verify`")
    held = maintenance.FolderUsage()
    damaged: list[tuple[RecordLocation, Frame]] = []
    with percent_progress() as show:
        for location, frame, intact in maintenance.verify(folder, show):
            held.add(location, frame)
            if not intact:
                damaged.append((location, frame))
    if as_json:
        fields = [_record_json(location, frame) for location, frame in damaged]
        click.echo(json.dumps({"records": held.records, "size": held.size, "damaged": fields}))
    else:
        for location, frame in damaged:
            click.echo(f"{_short_key(frame)} in segment {location.segment}, {location.length:,} bytes: corrupt")
        click.echo(f"{held.records:,} records, {format_bytes(held.size)} checked")
    if damaged:
        raise Failure(f"{folder}: {len(damaged)} of {held.records} records were corrupt and have been dropped")


@command.command("gc")
@_folder_argument
@click.option("--budget-bytes", type=click.IntRange(0), metavar="N", help="Maximum size of the folder in bytes.")
@click.option("--ttl", "ttl_s", type=POSITIVE, metavar="SECONDS", help="Maximum age of a record in seconds.")
@json_option
@handle_cli_errors
def gc(folder: Path, *, budget_bytes: int | None, ttl_s: float | None, as_json: bool) -> None:
    """Evict whole segments from FOLDER, oldest first, to meet a size or age limit.

    Verifiers enforce their configured budget themselves. Use this to shrink a folder further, or one that is not in
    use.
    """
    if budget_bytes is None and ttl_s is None:
        raise InvalidRequest("--budget-bytes", expected="a size limit, or an age limit with --ttl", got=None)
    size = maintenance.UNLIMITED_BYTES if budget_bytes is None else budget_bytes
    with percent_progress() as show:
        before, after = maintenance.collect_garbage(folder, budget_bytes=size, ttl_s=ttl_s or math.inf, progress=show)
    if as_json:
        click.echo(json.dumps({"before": dataclasses.asdict(before), "after": dataclasses.asdict(after)}))
        return
    click.echo(f"removed    {before.records - after.records:,} records, {format_bytes(before.size - after.size)}")
    click.echo(f"left       {after.records:,} records, {format_bytes(after.size)}")


@command.command(
    "plan",
    help=f"""Estimate the storage and bandwidth that a model's prefix cache needs. Works offline.

Model dimensions are read from a local folder's config.json, or built in for {BUILTIN_MODEL_NAMES}.
The estimate excludes the context features that are stored for a hidden-state drafter.""",
)
@click.option("--model", default="demo", show_default=True, help="Target model name or folder.")
@click.option(
    "--token-bytes", type=click.IntRange(1), help="KV cache bytes per token, for a model that is not built in."
)
@click.option(
    "--tokens", type=click.IntRange(1), help="Total tokens to cache, counting shared prefixes once. Required."
)
@click.option(
    "--nodes",
    default=1,
    show_default=True,
    type=click.IntRange(1),
    help="Number of machines, each with its own cache folder.",
)
@click.option(
    "--prefill-tokens-per-s",
    "tokens_per_s",
    default=10_000.0,
    show_default=True,
    type=POSITIVE,
    metavar="RATE",
    help="Prefill throughput of one node.",
)
@json_option
@handle_cli_errors
def plan(
    *, model: str, token_bytes: int | None, tokens: int | None, nodes: int, tokens_per_s: float, as_json: bool
) -> None:
    if tokens is None:
        hint = "to size a target cache (training data), use `paceline dataset plan`"
        raise InvalidRequest("--tokens", expected="the number of tokens to cache", got=None, hint=hint)
    bytes_per_token = token_bytes or _token_bytes(model)
    planned = CachePlan(bytes_per_token, PAGE * block_pages(PAGE * bytes_per_token), tokens, nodes)
    bandwidth = planned.bandwidth(tokens_per_s)
    if as_json:
        names = (
            "token_bytes",
            "block_tokens",
            "block_bytes",
            "tokens",
            "nodes",
            "blocks",
            "total_bytes",
            "node_bytes",
            "index_bytes",
            "index_bytes_per_tb",
            "recovery_s",
        )
        fields = {name: getattr(planned, name) for name in names}
        sources = {"index_bytes": INDEX_SOURCE, "recovery_s": RECOVERY_SOURCE}
        print_json({**fields, "bandwidth_bytes_per_s": bandwidth, "sources": sources})
        return
    origin = "" if token_bytes else f": keys and values of {model}, in bf16"
    click.echo(f"per token  {bytes_per_token:,} bytes{origin}")
    click.echo(f"per block  {planned.block_tokens} tokens, {format_bytes(planned.block_bytes)}")
    click.echo(f"size       {format_bytes(planned.total_bytes)} in {planned.blocks:,} blocks")
    click.echo(f"per node   {format_bytes(planned.node_bytes)} (nodes: {nodes})")
    click.echo(
        f"index      {format_bytes(planned.index_bytes)} of Redis, {format_bytes(planned.index_bytes_per_tb)} per TB"
    )
    click.echo(f"           {INDEX_SOURCE}")
    click.echo(f"bandwidth  {format_bytes(bandwidth)}/s per node, for reading to beat recomputing")
    click.echo(f"           at a prefill throughput of {tokens_per_s:,g} tokens/s (--prefill-tokens-per-s)")
    click.echo(f"recovery   {planned.recovery_s:,.0f} s to scan the folder at startup; scanned blocks are served")
    click.echo(f"           {RECOVERY_SOURCE}")


@command.command("warm")
@click.argument("prompts", type=click.Path(path_type=Path))
@prompt_format_options
@address_option
@click.option(
    "--api-key", metavar="KEY", help="API key of the tenant whose cache is warmed. [default: $PACELINE_API_KEY]"
)
@model_option
@click.option(
    "--concurrency",
    type=click.IntRange(1, MAX_CONCURRENCY),
    default=4,
    help="Number of concurrent requests. [default: 4]",
)
@tls_options
@json_option
@handle_cli_errors
def warm(
    prompts: Path,
    *,
    prompt_format: PromptFormat,
    address: str | None,
    api_key: str | None,
    tls: IngressTls,
    model: str,
    concurrency: int,
    as_json: bool,
) -> None:
    """Warm a running cluster's prefix cache with PROMPTS, a file or a folder of JSON, CSV or text files.

    The first turn of each prompt is sent twice, because a prefix is written to disk on its second use.
    """
    if prompts.is_fifo():
        raise InvalidRequest("prompts", expected="a file or a folder, which can be read twice", got=Described("a pipe"))
    read = partial(read_prompts, prompts, prompt_format)
    count = sum(1 for _ in read())  # also finds an invalid line before anything is sent
    options = PromptOptions(max_tokens=1, model=model)
    connect = partial(AsyncClient, address, api_key=api_key, credentials=tls.credentials)
    start_s = time.perf_counter()
    try:
        asyncio.run(_warm(connect, read, count, options, concurrency))
    except ExceptionGroup as failed:
        raise failed.exceptions[0] from None  # report the first failed request
    seconds = time.perf_counter() - start_s
    if as_json:
        click.echo(json.dumps({"prompts": count, "seconds": seconds}))
    else:
        click.echo(f"{count:,} prompts in {seconds:.1f} s")


async def _warm(
    connect: Callable[[], AsyncClient],
    read: Callable[[], Iterator[Prompt]],
    count: int,
    options: PromptOptions,
    concurrency: int,
) -> None:
    async with connect() as client:
        with count_progress("prompts", 2 * count) as step:
            for _ in range(2):
                waiting = read()
                async with asyncio.TaskGroup() as group:
                    for _ in range(concurrency):
                        group.create_task(_send(client, waiting, options, step))


async def _send(client: AsyncClient, waiting: Iterator[Prompt], options: PromptOptions, step: Step) -> None:
    """Send prompts one at a time from an iterator that all tasks share."""
    for prompt in waiting:
        await run_conversation(client, prompt, Speculation("off"), options)
        step()


def _token_bytes(model: str) -> int:
    size = model_size(model, "--token-bytes")
    if not size.kv_width:
        expected = "a model whose config.json gives its number of KV heads"
        raise InvalidRequest("model", expected=expected, got=model, hint="or give --token-bytes")
    return 2 * size.layers * size.kv_width * _KV_ELEMENT_BYTES


def _record_json(location: RecordLocation, frame: Frame) -> dict[str, Any]:
    return {
        "key": frame.key.hex(),
        "size": location.length,
        "segment": location.segment,
        "since": frame.created_at,
        "used": frame.used,
    }


def _short_key(frame: Frame) -> str:
    return frame.key.hex()[:KEY_DISPLAY_CHARS]


def _format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds).astimezone().isoformat(" ", "seconds")
