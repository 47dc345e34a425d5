"""``paceline status``."""

import dataclasses
import os
import shutil
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import click
from paceline_client import Client, RetryPolicy
from paceline_client import PacelineError as ClientError

from paceline.cache.prefixes.usage_report import format_capacities, format_prompt_tokens, total_capacities
from paceline.cli.common.ingress_tls import IngressTls, tls_options
from paceline.cli.common.neighbours import neighbour_lines, read_neighbours
from paceline.cli.common.options import DEFAULT_GRPC_ADDRESS, POSITIVE, address_option
from paceline.cli.common.router_http import DEFAULT_HTTP_URL, TIMEOUT_S, RouterHttp
from paceline.cli.operations.learning_status import learning_lines
from paceline.cli.operations.speculation_stats import SpeculationStats
from paceline.cli.operations.status_details import detail_lines
from paceline.common.terminal.errors import Failure, handle_cli_errors, router_tls_problem
from paceline.common.terminal.json_output import print_json
from paceline.common.terminal.table import printable
from paceline.common.types.capabilities import UP_TO_ROUNDING
from paceline.common.types.workers import TierCapacity

STATUS_PATH = "/internal/status"
METRICS_PATH = "/metrics"
SAMPLE_INTERVAL_S = 1.0  # interval between the two metric samples that give the throughput
WATCH_INTERVAL_S = 2.0
_STORE_FAILURES = {
    "redis": "Redis is unavailable, so this router decides alone",
    "folder": "the state folder cannot be written; see guardrails_state_folder",
}


@click.command("status")
@address_option
@click.option("--api-key", metavar="KEY", help="API key; counters require an admin key. [default: $PACELINE_API_KEY]")
@click.option("--http", metavar="URL", help="HTTP URL of the router. [default: discovered over gRPC]")
@click.option(
    "--timeout",
    "timeout_s",
    type=POSITIVE,
    default=TIMEOUT_S,
    show_default=True,
    help="Timeout per request in seconds.",
)
@click.option("--watch", is_flag=True, help=f"Refresh every {WATCH_INTERVAL_S:g} s until Ctrl-C.")
@click.option("--details", is_flag=True, help="Print all router counters.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object (one per line with --watch).")
@tls_options
@handle_cli_errors
def command(
    *,
    address: str | None,
    api_key: str | None,
    tls: IngressTls,
    http: str | None,
    timeout_s: float,
    watch: bool,
    details: bool,
    as_json: bool,
) -> None:
    """Show a running cluster's models, workers, requests, draft acceptance, guardrails, autoscaler and trace export.

    An unreachable endpoint is skipped with a warning.
    """
    token_rate = TokenRate()
    while True:
        status = gather(address, api_key, tls, http, timeout_s=timeout_s, token_rate=token_rate)
        if as_json:
            print_json(status)
        if status["models"] is None and status["health"] is None:
            raise Failure(
                f"cluster unreachable: {'; '.join(status['problems'])}; start a cluster with `paceline serve`"
            )
        if not as_json:
            if watch:
                click.clear()  # no effect unless stdout is a terminal
            _print(status, details=details)
        if not watch:
            return
        time.sleep(WATCH_INTERVAL_S)


class TokenRate:
    """Computes throughput from successive samples of the committed-token counter."""

    def __init__(self) -> None:
        self._last: tuple[float, float] | None = None

    @property
    def has_sample(self) -> bool:
        """Whether a first sample has been recorded."""
        return self._last is not None

    def sample(self, committed: float) -> float | None:
        """Record a sample and return tokens/s, or None for the first sample and after a router restart."""
        now = time.monotonic()
        last = self._last
        self._last = now, committed
        return None if last is None or committed < last[1] else (committed - last[1]) / (now - last[0])


def gather(
    address: str | None,
    api_key: str | None,
    tls: IngressTls,
    http: str | None,
    *,
    timeout_s: float,
    token_rate: TokenRate,
) -> dict[str, Any]:
    """Query the gRPC and HTTP frontends. Sections that could not be fetched are None."""
    problems: list[str] = []
    status: dict[str, Any] = {
        "models": None,
        "health": None,
        "speculation": None,
        "cache": None,
        "router": None,
        "neighbours": None,
        "problems": problems,
        "http": http or DEFAULT_HTTP_URL,
    }
    with Client(address, api_key=api_key, credentials=tls.credentials, retry=RetryPolicy(budget_s=1.0)) as client:
        try:
            status["models"] = [dataclasses.asdict(model) for model in client.models(timeout=timeout_s)]
            if http is None and (port := client.http_port(timeout=timeout_s)):
                status["http"] = f"{'https' if tls.context else 'http'}://{_host_of(address)}:{port}"
        except ClientError as error:
            problems.append(f"gRPC: {router_tls_problem(error) or error}")
            if http is None and (address or os.environ.get("PACELINE_ADDRESS")):
                return status | {"http": None}  # the default port may belong to another cluster
    web = RouterHttp(status["http"], api_key, timeout_s, tls.context)
    for key, path in (("health", "/healthz"), ("router", STATUS_PATH)):
        try:
            status[key] = web.get_json(path)
        except Failure as error:
            problems.append(str(error))
    if status["router"] and status["router"].keys() == {"models"}:
        problems.append("the router's counters require an admin key; see --api-key")
    elif status["router"]:
        status["cache"] = sum_cache_usage(status["router"])
        status["neighbours"] = read_neighbours(web)
        try:
            status["speculation"] = _speculation(web, token_rate)
        except Failure as error:
            problems.append(str(error))
    return status


def _host_of(address: str | None) -> str:
    """Return the host of the first gRPC address that a client would try."""
    first = (address or os.environ.get("PACELINE_ADDRESS") or DEFAULT_GRPC_ADDRESS).partition(",")[0].strip()
    return first.rpartition(":")[0].rpartition("/")[2]


def _speculation(web: RouterHttp, token_rate: TokenRate) -> dict[str, Any]:
    """Summarise the router's metrics. Samples twice while requests are running, to measure throughput."""
    stats = SpeculationStats.read(web.get_text(METRICS_PATH))
    if stats.running and not token_rate.has_sample:
        token_rate.sample(stats.committed)
        time.sleep(SAMPLE_INTERVAL_S)
        stats = SpeculationStats.read(web.get_text(METRICS_PATH))
    return stats.as_json(token_rate.sample(stats.committed))


def parse_cache_tiers(counters: Any) -> list[dict[str, str]] | None:
    """Return the distinct cache tiers in the router's status, or None if it does not list workers."""
    match counters:
        case {"stats": {"workers": [*workers]}}:
            tiers = [tier for worker in workers for tier in worker.get("cache", ())]
            return [tier for index, tier in enumerate(tiers) if tier not in tiers[:index]]
    return None


def sum_cache_usage(counters: Any) -> dict[str, dict[str, int]] | None:
    """Return the tiers' capacities and the prompt tokens by source, or None if no connected verifier reports them."""
    match counters:
        case {"stats": {"workers": [*workers]}}:
            usages = [usage for worker in workers if (usage := worker.get("cache_usage"))]
            stores = [store for usage in usages for store in usage["capacities"]]
            capacities = [TierCapacity(store["tier"], store["store_id"], store["tokens"]) for store in stores]
            prompt_tokens = sum((Counter(usage["prompt_tokens"]) for usage in usages), Counter[str]())
            if capacities or prompt_tokens:
                return {"capacity_tokens": total_capacities(capacities), "prompt_tokens": dict(prompt_tokens)}
    return None


def cache_usage_lines(usage: Mapping[str, Mapping[str, int]] | None) -> Iterator[str]:
    if usage is not None:
        if usage["capacity_tokens"]:
            yield printable(format_capacities(usage["capacity_tokens"]))
        yield printable(format_prompt_tokens(usage["prompt_tokens"]))


def unused_drafter_lines(counters: Any) -> list[str]:
    """Why drafters are unused, from the router's counters: one line for each cause."""
    match counters:
        case {"stats": {"workers": [*workers]}}:
            unused = (entry for worker in workers for entry in worker.get("unused_drafters", ()))
            return sorted({"drafter {name} is unused for {target}: {reason}".format_map(entry) for entry in unused})
    return []


def mode_lines(counters: Any) -> list[str]:
    match counters:
        case {"stats": {"modes": [*modes]}}:
            return [_mode_line(mode) for mode in modes]
    return []


def _mode_line(mode: dict[str, str]) -> str:
    requests = f" for requests with {mode['requests']}" if "requests" in mode else ""  # release 0.6.0 does not say
    return f"mode of {mode['drafter']} on {mode['verifier']}{requests}: {mode['explanation']}"


def audit_lines(counters: Any) -> list[str]:
    match counters:
        case {"stats": {"audit_failure": failure, "oversight": counts}}:
            state = f"CANNOT BE WRITTEN: {failure}" if failure else "ok"
            losses = f"{counts['records_dropped']} records dropped, {counts['unaudited_answers']} responses unaudited"
            return [f"audit log: {state}; {losses}"]
    return []


def chat_format_lines(counters: Any) -> Iterator[str]:
    match counters:
        case {"stats": {"chat_formats": dict(formats)}}:
            for model, names in formats["models"].items():
                tools, reasoning = names["tool_format"], names["reasoning_parser"]
                yield printable(f"formats of {model}: tool calls {tools}, reasoning {reasoning}")
            for warning in formats["warnings"]:
                yield printable(f"warning: {warning}")
            for model in formats["unserved_models"]:
                yield printable(f"warning: a format is set for {model}, which no verifier serves")


def route_and_budget_lines(counters: Any) -> Iterator[str]:
    match counters:
        case {"stats": {"routes": dict(routes)}}:
            yield f"routes: {routes['version']}; {', '.join(routes['aliases']) or 'none'}"
            if routes["refusal"]:
                yield printable(f"  the routes file is REFUSED: {routes['refusal']}")
            if routes["unavailable_models"]:
                yield printable(f"  no verifier is up for {', '.join(routes['unavailable_models'])}")
    match counters:
        case {"stats": {"unavailable_budget_stores": stores, "budgets": {"refusing": True}}}:
            yield f"budgets: cannot save usage to {' or '.join(stores)}, so tenants with budgets are REFUSED"
        case {"stats": {"unavailable_budget_stores": [_, *_] as stores}}:
            yield f"budgets: cannot save usage to {' or '.join(stores)}, so a budget may be exceeded"
    match counters:
        case {"stats": {"budgets": {"warning": warning, "corrupt_files": paths}}}:
            if warning:
                yield printable(warning)
            for path in paths:
                yield printable(f"budgets: a corrupt file was set aside, so some usage may be lost: {path}")


def guardrail_lines(counters: Any) -> Iterator[str]:
    """Describe the rules in force, the rules that have fired and the canaries, from the router's counters."""
    match counters:
        case {"stats": {"guardrails": dict(guardrails)}}:
            sharing = "shared through Redis" if guardrails["shared"] else "not shared with other routers"
            yield f"guardrails: {guardrails['version'] or 'no rules'}; {len(guardrails['fired'])} fired; {sharing}"
            if guardrails["refusal"]:
                yield f"  the rules file is REFUSED: {guardrails['refusal']}"
            for store in guardrails["unavailable"]:
                yield f"  {_STORE_FAILURES.get(store, store)}"
            for rule in guardrails["fired"]:
                scope = ", ".join(f"{field} {value}" for field, value in rule["scope"].items() if value != "*")
                yield f"  rule {rule['rule']} {_state(rule)} for {scope}: {rule['message']}"
            for canary in guardrails["canaries"]:
                split = f"{canary['share']:.0%} of sessions against {canary['incumbent']}"
                yield f"  canary {canary['candidate']} {_state(canary)}, {split}: {canary['message']}"


def _learning_section(counters: Any) -> Iterator[str]:
    match counters:
        case {"stats": {"learning": dict(learning)}}:
            yield from learning_lines(learning)


def _state(guardrail: Mapping[str, Any]) -> str:
    return f"{guardrail['state'].replace('_', ' ')}{' (dry run)' * guardrail['dry_run']}"


def format_cache_tiers(
    tiers: Sequence[Mapping[str, str]], label: str = "cache", above: Sequence[Mapping[str, str]] = ()
) -> str:
    """Format the active tiers, and each failing place with one error, unless the tiers ``above`` have printed one.

    The users of one server word its outage differently. ``--details`` has each one's error.
    """
    groups: dict[tuple[str, bool], list[Mapping[str, str]]] = {}
    for tier in tiers:
        groups.setdefault((tier["place"], bool(tier["trouble"])), []).append(tier)
    explained = {tier["place"] for tier in above if tier["trouble"]}
    used, unused = [], []
    for (place, is_failing), members in groups.items():
        group = f"{', '.join(dict.fromkeys(tier['name'] for tier in members))} {place}".strip()
        if not is_failing:
            used.append(group)
        elif place in explained:
            unused.append(f"{group} unavailable, as above")
        else:
            unused.append(f"{group} unavailable: {min((tier['trouble'] for tier in members), key=len)}")
    return f"{label}: {'; '.join([', '.join(used) or 'none', *unused])}"


def _format_model(model: Mapping[str, Any]) -> str:
    if model.get("routes_to"):
        return printable(f"{model['id']}: route to {', '.join(model['routes_to'])}")
    drafters = ", ".join(model["drafters"]) or "none"
    return (
        f"{model['id']}: {model['verifiers']} verifiers, {model['drafts']} draft workers up; "
        f"drafters {drafters}; context {model['context_length']}; class {model['numerics_class'][:12]}; "
        f"{_format_engines(model)}"
    )


def _print(status: Mapping[str, Any], *, details: bool) -> None:
    for model in status["models"] or ():
        click.echo(_format_model(model))
    for line in unused_drafter_lines(status["router"]):
        click.echo(line)
    tiers = parse_cache_tiers(status["router"])
    if tiers is not None:
        click.echo("\n".join([format_cache_tiers(tiers), *cache_usage_lines(status["cache"])]))
    match status["router"]:
        case {"stats": {"redis": [_, *_] as users}}:
            click.echo(format_cache_tiers(users, "redis", above=tiers or ()))
    if status["speculation"] is not None:
        click.echo("\n".join(_speculation_lines(status["speculation"])))
    counters = status["router"]
    sections = mode_lines, chat_format_lines, audit_lines, guardrail_lines, _learning_section, route_and_budget_lines
    for line in (line for section in sections for line in section(counters)):
        click.echo(printable(line, "\n"))
    for line in neighbour_lines(status["neighbours"]) if status["neighbours"] else ():
        click.echo(printable(line))
    if details:
        _print_details(status)
    for problem in status["problems"]:
        click.echo(f"warning: {problem}", err=True)


def _print_details(status: Mapping[str, Any]) -> None:
    for key in ("health", "router"):
        if isinstance(status[key], dict):
            values = {name: value for name, value in status[key].items() if name != "models"}  # already printed
            click.echo("\n".join(["", *detail_lines(key, values, shutil.get_terminal_size().columns)]))


def _format_engines(model: Mapping[str, Any]) -> str:
    claim = "identical text" if model["identical_text"] else UP_TO_ROUNDING
    lacks = f"; unsupported options: {', '.join(model['unsupported_options'])}" if model["unsupported_options"] else ""
    return f"engine {', '.join(model['engines'])} ({claim}){lacks}"


def _speculation_lines(stats: Mapping[str, Any]) -> Iterator[str]:
    speed = "" if stats["tokens_per_s"] is None else f"; {stats['tokens_per_s']:.1f} tokens/s"
    yield f"requests: {stats['running']:g} running, {stats['waiting']:g} waiting{speed}"
    if not stats["rounds"]:
        yield "drafts: none verified yet"
        return
    yield f"drafts: {_format_acceptance(stats)}"
    for name, drafts in stats["drafters"].items():
        if drafts["rounds"]:
            yield f"  {name:<14} {_format_acceptance(drafts)}"
    error = stats["calibration_error"]
    calibration = "" if error is None else f"; calibration error {error:.3f}"
    yield f"scheduling: {stats['trimmed_tokens']:,.0f} draft tokens trimmed{calibration}"
    ahead = stats["draft_ahead"]
    if ahead["rounds"]:
        hidden = f"{ahead['hidden_draft_s']:,.1f} s of drafting hidden"
        yield f"draft ahead: {100 * ahead['hit_rate']:.0f} % hits in {ahead['rounds']:,.0f} rounds; {hidden}"
    else:
        yield "draft ahead: not used; it needs a draft model with its own cores or GPU"


def _format_acceptance(drafts: Mapping[str, Any]) -> str:
    rounds = f"{drafts['rounds']:,.0f} rounds"
    return f"τ {drafts['accepted_length']:.2f}, {100 * drafts['acceptance_rate']:.0f} % accepted, {rounds}"
