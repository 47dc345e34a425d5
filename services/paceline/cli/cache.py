"""``paceline cache``: computed prefixes that verifiers keep in folders, looked after by hand."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

import click
import grpc
from paceline_client import AsyncClient, Speculation

from paceline.cache import upkeep
from paceline.cache.folder import Frame
from paceline.cache.plan import INDEX_SOURCE, RECOVERY_SOURCE, CachePlan
from paceline.cache.redis.address import Address
from paceline.cache.redis.look import usage
from paceline.cache.store import Place
from paceline.cli.asking import PromptOptions, answer, read_prompts
from paceline.cli.drain import HINTS, require_address, tls_option, token_option, trust_by
from paceline.cli.errors import BadInput, Failure, told
from paceline.cli.status import COUNTERS, HTTP, TIMEOUT_S, ask, cache_line, tiers_of
from paceline.cli.terminal.progress import Step, counting, showing
from paceline.cli.terminal.sizes import KNOWN, in_words, model_size
from paceline.datasets.layout import MANIFEST_FILE
from paceline.engine.kv.sizes import PAGE, block_pages
from paceline.nouns.errors import InvalidRequest, PacelineError
from paceline.runtime.trust import Trust
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub

MOST_TOGETHER = 64
REDIS_S = 2.0
POSITIVE = click.FloatRange(0, min_open=True)
SHOWN_CHARS = 16  # of a key
_NUMBER_BYTES = 2  # of keys and values, in bfloat16

_folder = click.argument("folder", type=click.Path(path_type=Path))
_json = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")


@click.group("cache")
def command() -> None:
    """Prefixes that verifiers computed and keep in a folder (`verifier.cache.folder`), so that nobody does it again.

    All of this may be done while verifiers use the folder.
    """


@command.command("stats")
@click.argument("folder", type=click.Path(path_type=Path), required=False)
@click.option("--http", default=HTTP, show_default=True, metavar="URL", help="HTTP ingress of the cluster asked.")
@click.option("--api-key", metavar="KEY", help="An admin's. [default: $PACELINE_API_KEY]")
@click.option("--verifier", metavar="HOST:PORT", help="Tell how each tier of this one fares, and each tenant, instead.")
@token_option
@tls_option
@_json
@told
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
    """Tell how much there is in FOLDER, how old it is, and how much of it was of use.

    Without a FOLDER it is told of all that the running cluster keeps prefixes in, as far as this machine reaches it;
    with --verifier what that one did with each tier since it started, and what each tenant has of it.
    """
    if folder is not None and verifier is not None:
        raise InvalidRequest("FOLDER", expected="a folder or --verifier", got="both")
    if verifier is not None:
        _tell_tiers(asyncio.run(_described(verifier, trust_by(cluster_token_file, tls_folder))), as_json=as_json)
        return
    if folder is not None:
        held = _held(folder)
        click.echo(json.dumps(dataclasses.asdict(held)) if as_json else "\n".join(_folder_lines(held)))
        return
    tiers = tiers_of(ask(http, COUNTERS, api_key))
    if tiers is None:
        raise Failure(f"{http}: what it keeps is for keys of admins, see --api-key")
    found = [(tier, *_held_in(tier)) for tier in tiers if tier["place"]]
    if as_json:
        click.echo(
            json.dumps([{**tier, **facts, "trouble": tier["trouble"] or trouble} for tier, facts, _, trouble in found])
        )
        return
    click.echo(cache_line(tiers))
    for tier, _, lines, trouble in found:
        click.echo("\n".join([f"\n{tier['name']:<10} {tier['place']}", *(lines or [f"           {trouble}"])]))


def _held_in(tier: Mapping[str, str]) -> tuple[dict[str, Any], list[str], str]:
    """What a tier holds: as facts, in lines, and why it can't be told from here."""
    try:
        if tier["name"] == "folder":
            held = _held(Path(tier["place"]))
            return dataclasses.asdict(held), _folder_lines(held), ""
        scheme = "unix" if tier["place"].startswith("/") else "redis"
        used = usage(Address.parse(f"{scheme}://{tier['place']}"), time.monotonic() + REDIS_S)
    except (PacelineError, OSError) as error:
        return {}, [], str(error) or "no answer in time"
    limit = f" of {in_words(used.max_size)}" if used.max_size else ""
    return dataclasses.asdict(used), [f"entries    {used.entries:,}", f"size       {in_words(used.size)}{limit}"], ""


def _held(folder: Path) -> upkeep.Held:
    held = upkeep.Held()
    with showing() as show:
        for place, frame in upkeep.entries(folder, show):
            held.add(place, frame)
    return held


def _folder_lines(held: upkeep.Held) -> list[str]:
    lines = [
        f"records    {held.records:,}, {held.used:,} of them read since they were written",
        f"size       {in_words(held.size)}",
    ]
    return [*lines, f"oldest     {_when(held.oldest)}"] if held.oldest is not None else lines


def _tell_tiers(cache: pb.CacheDescription, *, as_json: bool) -> None:
    tiers = {tier.name: dict(sorted(tier.counters.items())) for tier in cache.tiers}
    tenants = {each.tenant: {"bytes": each.bytes, "hits": each.hits} for each in cache.tenants}
    if as_json:
        click.echo(json.dumps({"tiers": tiers, "tenants": tenants}, ensure_ascii=False))
        return
    if not tiers:
        click.echo("it keeps nothing beyond its engine: verifier.cache.memory_bytes is 0")
    for name, counters in tiers.items():
        size = [in_words(counters.pop("bytes"))] if "bytes" in counters else []
        click.echo(f"{name:<10} {', '.join([*size, *(f'{count:,} {what}' for what, count in counters.items())])}")
    for name, part in tenants.items():
        held, hits = in_words(part["bytes"]), f"{part['hits']:,} blocks not computed"
        click.echo(f"tenant {name or '(none)'}: {held} in memory, {hits}")


async def _described(address: str, trust: Trust) -> pb.CacheDescription:
    """Raises InvalidRequest if it is no worker's address, Failure if nothing comes from there."""
    require_address(address)
    async with trust.channel(address) as channel:
        stub: Any = VerifierServiceStub(channel)  # type: ignore[no-untyped-call]
        try:
            found: pb.CacheDescription = await stub.DescribeCache(pb.DescribeCacheRequest(), timeout=TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                raise BadInput(f"{address}: expected a verifier, got another server") from error
            raise Failure(f"{address}: {error.details()}; {HINTS.get(error.code(), 'its log may say more')}") from error
    return found


@command.command("ls")
@_folder
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object a line.")
@told
def ls(folder: Path, *, as_json: bool) -> None:
    """List the records in FOLDER, oldest first: key, bytes, segment, since when, and whether it was read since."""
    with showing() as show:
        found = upkeep.entries(folder, show)
    for place, frame in found:
        if as_json:
            click.echo(json.dumps(_facts(place, frame)))
        else:
            used = "used" if frame.used else "-"
            click.echo(f"{_short(frame)} {place.length:>11,} {place.segment} {_when(frame.since)} {used}")


@command.command("verify")
@_folder
@_json
@told
def verify(folder: Path, *, as_json: bool) -> None:
    """Read every record in FOLDER, and name and drop what is damaged. Fails if anything is."""
    if (folder / MANIFEST_FILE).exists():
        raise BadInput(f"{folder} is a target cache (training data); use `paceline dataset verify`")
    held, damaged = upkeep.Held(), list[tuple[Place, Frame]]()
    with showing() as show:
        for place, frame, whole in upkeep.verify(folder, show):
            held.add(place, frame)
            if not whole:
                damaged.append((place, frame))
    if as_json:
        facts = [_facts(place, frame) for place, frame in damaged]
        click.echo(json.dumps({"records": held.records, "size": held.size, "damaged": facts}))
    else:
        for place, frame in damaged:
            click.echo(f"{_short(frame)} in segment {place.segment}, {place.length:,} bytes: damaged")
        click.echo(f"{held.records:,} records, {in_words(held.size)} checked")
    if damaged:
        raise Failure(f"{folder}: {len(damaged)} of {held.records} records were damaged, and are dropped")


@command.command("gc")
@_folder
@click.option("--budget-bytes", type=click.IntRange(0), metavar="N", help="Size of the folder, at most.")
@click.option("--ttl", "ttl_s", type=POSITIVE, metavar="SECONDS", help="Age of a record, at most.")
@_json
@told
def gc(folder: Path, *, budget_bytes: int | None, ttl_s: float | None, as_json: bool) -> None:
    """Remove what is too old, or over a budget, from FOLDER: whole segments, the oldest first.

    Verifiers do so by themselves, by the budget they are given; this is for less, or for a folder nobody uses.
    """
    if budget_bytes is None and ttl_s is None:
        raise InvalidRequest("--budget-bytes", expected="a size, or an age by --ttl", got=None)
    size = upkeep.ANY_BUDGET if budget_bytes is None else budget_bytes
    with showing() as show:
        before, after = upkeep.collect(folder, budget_bytes=size, ttl_s=ttl_s or math.inf, show=show)
    if as_json:
        click.echo(json.dumps({"before": dataclasses.asdict(before), "after": dataclasses.asdict(after)}))
        return
    click.echo(f"removed    {before.records - after.records:,} records, {in_words(before.size - after.size)}")
    click.echo(f"left       {after.records:,} records, {in_words(after.size)}")


@command.command(
    "plan",
    help=f"""Tell what it takes to keep the computed prefixes of a model. Needs no network.

Sizes are known of {KNOWN}, and read from a local folder's config.json. What a hidden-state drafter reads of the
target is kept beside it, and comes on top.""",
)
@click.option("--model", default="demo", show_default=True, help="The target.")
@click.option("--token-bytes", type=click.IntRange(1), help="Of a token's keys and values, if the model is not known.")
@click.option("--tokens", type=click.IntRange(1), help="Tokens of all prefixes together; what they share counts once.")
@click.option("--nodes", default=1, show_default=True, type=click.IntRange(1), help="Machines with a folder each.")
@click.option(
    "--prefill-tokens-per-s", "tokens_per_s", default=10_000.0, show_default=True, type=POSITIVE,
    metavar="RATE", help="Prompt tokens that a node computes a second.",
)  # fmt: skip
@_json
@told
def plan(
    *, model: str, token_bytes: int | None, tokens: int | None, nodes: int, tokens_per_s: float, as_json: bool
) -> None:
    """See above."""
    if tokens is None:
        hint = "to size a target cache (training data), use `paceline dataset plan`"
        raise InvalidRequest("--tokens", expected="how many tokens are to be kept", got=None, hint=hint)
    each = token_bytes or _token_bytes(model)
    planned = CachePlan(each, PAGE * block_pages(PAGE * each), tokens, nodes)
    bandwidth = planned.bandwidth(tokens_per_s)
    if as_json:
        names = (
            "token_bytes", "block_tokens", "block_bytes", "tokens", "nodes", "blocks", "total_bytes", "node_bytes",
            "index_bytes", "index_bytes_per_tb", "recovery_s",
        )  # fmt: skip
        facts = {name: getattr(planned, name) for name in names}
        sources = {"index_bytes": INDEX_SOURCE, "recovery_s": RECOVERY_SOURCE}
        click.echo(json.dumps({**facts, "bandwidth_bytes_per_s": bandwidth, "sources": sources}, ensure_ascii=False))
        return
    click.echo(f"a token    {each:,} bytes{'' if token_bytes else f': keys and values of {model}, in bf16'}")
    click.echo(f"a block    {planned.block_tokens} tokens, {in_words(planned.block_bytes)}")
    click.echo(f"size       {in_words(planned.total_bytes)} in {planned.blocks:,} blocks")
    click.echo(f"a node     {in_words(planned.node_bytes)}, of {nodes}")
    click.echo(f"index      {in_words(planned.index_bytes)} of Redis, {in_words(planned.index_bytes_per_tb)} per TB")
    click.echo(f"           {INDEX_SOURCE}")
    click.echo(f"bandwidth  {in_words(bandwidth)}/s a node, or blocks are computed sooner than read")
    click.echo(f"           if it computes {tokens_per_s:,g} tokens/s (--prefill-tokens-per-s)")
    click.echo(f"recovery   {planned.recovery_s:,.0f} s until a node that starts has found all; what it has is served")
    click.echo(f"           {RECOVERY_SOURCE}")


@command.command("warm")
@click.argument("prompts", type=click.Path(path_type=Path))
@click.option("--address", metavar="HOST:PORT", help="gRPC ingress. [default: $PACELINE_ADDRESS or 127.0.0.1:9000]")
@click.option("--api-key", metavar="KEY", help="Whose prefixes they will be. [default: $PACELINE_API_KEY]")
@click.option("--model", default="", help="A model of `paceline status`; by default the only one.")
@click.option("--concurrency", type=click.IntRange(1, MOST_TOGETHER), default=4, help="Prompts at once. [default: 4]")
@_json
@told
def warm(prompts: Path, *, address: str | None, api_key: str | None, model: str, concurrency: int, as_json: bool) -> None:
    """Have a running cluster compute PROMPTS, a folder of .jsonl files with {"turns": ["…"]} lines.

    Of each the first turn is sent, twice: what is used a second time is also written to disk.
    """
    found = [turns for each in read_prompts(prompts).values() for turns in each]
    began = time.perf_counter()
    try:
        asyncio.run(_warm(found, address, api_key, PromptOptions(max_tokens=1, model=model), concurrency))
    except ExceptionGroup as failed:
        raise failed.exceptions[0] from None  # the first that could not be had; it says why
    seconds = time.perf_counter() - began
    if as_json:
        click.echo(json.dumps({"prompts": len(found), "seconds": seconds}))
    else:
        click.echo(f"{len(found):,} prompts in {seconds:.1f} s")


async def _warm(
    prompts: Sequence[Sequence[str]], address: str | None, api_key: str | None, ask: PromptOptions, concurrency: int
) -> None:
    async with AsyncClient(address, api_key=api_key) as client:
        with counting("prompts", 2 * len(prompts)) as step:
            for _ in range(2):
                waiting = iter(prompts)
                async with asyncio.TaskGroup() as group:
                    for _ in range(concurrency):
                        group.create_task(_send(client, waiting, ask, step))


async def _send(client: AsyncClient, waiting: Iterator[Sequence[str]], ask: PromptOptions, step: Step) -> None:
    """What others don't take, one after the other."""
    for turns in waiting:
        await answer(client, turns, Speculation("off"), ask)
        step()


def _token_bytes(model: str) -> int:
    size = model_size(model, "--token-bytes")
    if not size.kv_width:
        expected = "a model whose config.json tells its heads of keys and values"
        raise InvalidRequest("model", expected=expected, got=model, hint="or give --token-bytes")
    return 2 * size.layers * size.kv_width * _NUMBER_BYTES


def _facts(place: Place, frame: Frame) -> dict[str, Any]:
    return {
        "key": frame.key.hex(), "size": place.length, "segment": place.segment, "since": frame.since,
        "used": frame.used,
    }  # fmt: skip


def _short(frame: Frame) -> str:
    return frame.key.hex()[:SHOWN_CHARS]


def _when(seconds: float) -> str:
    return datetime.fromtimestamp(seconds).astimezone().isoformat(" ", "seconds")
