"""``paceline status``."""

from __future__ import annotations

import dataclasses
import json
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click
import httpx
from paceline_client import Client, RetryPolicy
from paceline_client import PacelineError as ClientError
from rich.console import Console
from rich.table import Table

from paceline.cli.errors import Failure, told
from paceline.cli.speculating import Speculating

TIMEOUT_S = 5.0
HTTP = "http://127.0.0.1:8000"
GRPC = "127.0.0.1:9000"
COUNTERS = "/internal/status"
METRICS = "/metrics"
LOOK_S = 1.0  # between two looks, to tell a speed
WATCH_S = 2.0
_NO_PROXY = {f"all://{host}": None for host in ("127.0.0.1", "localhost", "[::1]")}  # though the environment names one
_WORDS: tuple[tuple[type[Exception], str], ...] = (
    (httpx.ConnectError, "nobody listens there"),
    (httpx.TimeoutException, "no answer in time"),
    (httpx.RemoteProtocolError, "whoever answers there speaks no HTTP/1: is it the port of gRPC?"),
    (httpx.UnsupportedProtocol, f"expected a URL such as {HTTP}"),
    (httpx.InvalidURL, f"expected a URL such as {HTTP}"),
)
POSITIVE = click.FloatRange(min=0, min_open=True)


@click.command("status")
@click.option("--address", metavar="HOST:PORT", help=f"gRPC ingress. [default: $PACELINE_ADDRESS or {GRPC}]")
@click.option("--api-key", metavar="KEY", help="[default: $PACELINE_API_KEY]")
@click.option("--http", metavar="URL", help="HTTP ingress. [default: the one that the gRPC ingress names]")
@click.option("--timeout", "timeout_s", type=POSITIVE, default=TIMEOUT_S, show_default=True, help="Seconds a question.")
@click.option("--watch", is_flag=True, help=f"Look again every {WATCH_S:g} s, until Ctrl-C.")
@click.option("--details", is_flag=True, help="Print every counter of the router.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object; with --watch, one a line.")
@told
def command(
    *, address: str | None, api_key: str | None, http: str | None, timeout_s: float, watch: bool, details: bool,
    as_json: bool,
) -> None:  # fmt: skip
    """Show a running cluster: models, workers, what is under way, and what its drafters are worth.

    What can't be reached is left out, and told.
    """
    pace = TokenRate()
    while True:
        status = gather(address, api_key, http, timeout_s, pace)
        if as_json:
            click.echo(json.dumps(status, ensure_ascii=False))
        if status["models"] is None and status["health"] is None:
            raise Failure(f"nothing answers: {'; '.join(status['problems'])}; start a cluster with `paceline up`")
        if not as_json:
            if watch:
                click.clear()  # does nothing where nobody watches
            _print(status, details=details)
        if not watch:
            return
        time.sleep(WATCH_S)


class TokenRate:
    """Tokens a second, between two looks at what was committed."""

    def __init__(self) -> None:
        self._last: tuple[float, float] | None = None

    @property
    def begun(self) -> bool:
        """Whether the next look tells a speed."""
        return self._last is not None

    def since(self, committed: float) -> float | None:
        """None at the first look, and after a restart of the router."""
        now, last = time.monotonic(), self._last
        self._last = now, committed
        return None if last is None or committed < last[1] else (committed - last[1]) / (now - last[0])


def gather(
    address: str | None,
    api_key: str | None,
    http: str | None,
    timeout_s: float = TIMEOUT_S,
    pace: TokenRate | None = None,
) -> dict[str, Any]:
    """Everything both ingresses tell; None for what one of them didn't."""
    problems: list[str] = []
    status: dict[str, Any] = {
        "models": None, "health": None, "speculation": None, "router": None, "problems": problems, "http": http or HTTP,
    }  # fmt: skip
    with Client(address, api_key=api_key, retry=RetryPolicy(budget_s=1.0)) as client:
        try:
            status["models"] = [dataclasses.asdict(model) for model in client.models(timeout=timeout_s)]
            if http is None and (port := client.http_port(timeout=timeout_s)):
                status["http"] = f"http://{_host_of(address)}:{port}"
        except ClientError as error:
            problems.append(f"gRPC: {error}")
    for key, path in (("health", "/healthz"), ("router", COUNTERS)):
        try:
            status[key] = ask(status["http"], path, api_key, timeout_s)
        except Failure as error:
            problems.append(str(error))
    if status["router"] and status["router"].keys() == {"models"}:
        problems.append("the router's counters are for keys of admins, see --api-key")
    elif status["router"]:
        try:
            status["speculation"] = _speculation(status["http"], api_key, timeout_s, pace or TokenRate())
        except Failure as error:
            problems.append(str(error))
    return status


def _host_of(address: str | None) -> str:
    """Of the first gRPC ingress that a client would ask."""
    first = (address or os.environ.get("PACELINE_ADDRESS") or GRPC).partition(",")[0].strip()
    return first.rpartition(":")[0].rpartition("/")[2]


def _speculation(http: str, api_key: str | None, timeout_s: float, pace: TokenRate) -> dict[str, Any]:
    """What the router's metrics tell; while answers are under way, of two looks."""
    seen = Speculating.read(read(http, METRICS, api_key, timeout_s))
    if seen.running and not pace.begun:
        pace.since(seen.committed)
        time.sleep(LOOK_S)
        seen = Speculating.read(read(http, METRICS, api_key, timeout_s))
    return seen.as_json(pace.since(seen.committed))


def ask(http: str, path: str, api_key: str | None, timeout_s: float = TIMEOUT_S) -> Any:
    """What a router's HTTP ingress tells there. Raises Failure, which says why it doesn't."""
    try:
        return json.loads(read(http, path, api_key, timeout_s))
    except ValueError as error:
        raise Failure(f"{http}{path}: whoever answers there is no router of Paceline") from error


def read(http: str, path: str, api_key: str | None, timeout_s: float = TIMEOUT_S) -> str:
    """The same as text."""
    api_key = api_key or os.environ.get("PACELINE_API_KEY")  # as the client does
    headers = {"authorization": f"Bearer {api_key}"} if api_key else {}
    try:
        with httpx.Client(base_url=http, timeout=timeout_s, headers=headers, mounts=_NO_PROXY) as web:
            return web.get(path).raise_for_status().text
    except httpx.HTTPStatusError as error:
        raise Failure(f"{http}{path}: refused, with status {error.response.status_code}") from error
    except (httpx.HTTPError, httpx.InvalidURL, ValueError) as error:
        words = next((words for kind, words in _WORDS if isinstance(error, kind)), "the connection was lost")
        raise Failure(f"{http}{path}: {words}") from error


def tiers_of(counters: Any) -> list[dict[str, str]] | None:
    """Where verifiers keep computed prefixes, each place once, of what COUNTERS tells; None if it doesn't."""
    match counters:
        case {"stats": {"workers": [*workers]}}:
            tiers = [tier for worker in workers for tier in worker.get("cache", ())]
            return [tier for place, tier in enumerate(tiers) if tier not in tiers[:place]]
    return None


def unused_drafter_lines(counters: Any) -> list[str]:
    """Why drafters are unused, from the router's counters: one line for each cause."""
    match counters:
        case {"stats": {"workers": [*workers]}}:
            unused = (each for worker in workers for each in worker.get("unused_drafters", ()))
            return sorted({"drafter {name} is unused for {target}: {reason}".format_map(each) for each in unused})
    return []


def cache_line(tiers: Sequence[Mapping[str, str]]) -> str:
    """Which of them are used, and why others aren't."""
    used = [f"{tier['name']} {tier['place']}".strip() for tier in tiers if not tier["trouble"]]
    unused = [f"not {tier['name']} {tier['place']}: {tier['trouble']}" for tier in tiers if tier["trouble"]]
    return f"cache: {'; '.join([', '.join(used) or 'none', *unused])}"


def _print(status: Mapping[str, Any], *, details: bool) -> None:
    console = Console()
    for model in status["models"] or ():
        drafters = ", ".join(model["drafters"]) or "none"
        click.echo(
            f"{model['id']}: {model['verifiers']} verifiers, {model['drafts']} draft workers up; "
            f"drafters {drafters}; context {model['context_length']}; class {model['numerics_class'][:12]}"
        )
    for line in unused_drafter_lines(status["router"]):
        click.echo(line)
    tiers = tiers_of(status["router"])
    if tiers is not None:
        click.echo(cache_line(tiers))
    if status["speculation"] is not None:
        click.echo("\n".join(_lines(status["speculation"])))
    for title, key in (("health", "health"), ("router", "router")):
        if details and status[key] is not None:
            console.print(_table(title, status[key]))
    for problem in status["problems"]:
        click.echo(f"warning: {problem}", err=True)


def _lines(seen: Mapping[str, Any]) -> Iterator[str]:
    """What speculation is worth, for people."""
    speed = "" if seen["tokens_per_s"] is None else f"; {seen['tokens_per_s']:.1f} tokens/s"
    yield f"answers: {seen['running']:g} under way, {seen['waiting']:g} waiting{speed}"
    if not seen["rounds"]:
        yield "drafts: none verified yet"
        return
    yield f"drafts: {_worth(seen)}"
    for name, drafts in seen["drafters"].items():
        if drafts["rounds"]:
            yield f"  {name:<14} {_worth(drafts)}"


def _worth(drafts: Mapping[str, Any]) -> str:
    rounds = f"{drafts['rounds']:,.0f} rounds"
    return f"τ {drafts['accepted_length']:.2f}, {100 * drafts['acceptance_rate']:.0f} % accepted, {rounds}"


def _table(title: str, values: Any) -> Table:
    table = Table(title=title, title_justify="left")
    table.add_column("field", no_wrap=True)
    table.add_column("value", overflow="fold")
    for field, value in _flatten("", values):
        if not field.startswith("models["):  # told above, from ListModels
            table.add_row(field, value)
    return table


def _flatten(prefix: str, value: Any) -> Iterator[tuple[str, str]]:
    """Whatever a router tells, whichever its version: one row per leaf."""
    if isinstance(value, dict) and value:
        for key, inner in value.items():
            yield from _flatten(f"{prefix}.{key}" if prefix else str(key), inner)
    elif isinstance(value, list) and any(isinstance(inner, (dict, list)) for inner in value):
        for index, inner in enumerate(value):
            yield from _flatten(f"{prefix}[{index}]", inner)
    elif isinstance(value, list):
        yield prefix, ", ".join(str(inner) for inner in value)
    else:
        yield prefix, f"{value:g}" if isinstance(value, float) else str(value)
