"""Compares three counts of usage: what clients received, the report from the audit log, and the budgets in Redis."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from paceline.router.audit.reading import EVERYTHING
from paceline.router.audit.usage import UsageCaveats, read_usage
from paceline.router.tenants.budgets.ledger import FLUSH_INTERVAL_S

from bench.lib import stats
from tests.acceptance.overload.calls import REQUEST_ID_PREFIX
from tests.acceptance.soak.findings import check_none
from tests.acceptance.soak.traffic import Exchange, Outcome
from tests.acceptance.soak.workload import CAPPED, PINNED, ROAMING
from tests.support.redis_deployments import Node

Counts = Counter[str]
_COLUMNS = ("responses", "input_tokens", "output_tokens")


def read_budgets(redis: Node) -> dict[str, Counts]:
    """Return each tenant's tokens and responses, summed over routers and months."""
    budgets = {tenant: Counts() for tenant in (PINNED, CAPPED, ROAMING)}
    for tenant, counts in budgets.items():
        for key in redis.send("KEYS", f"paceline-budgets:default:{tenant}:????-??"):
            for name in redis.send("ZRANGE", key, 0, -1):
                counts[name.partition(" ")[0]] += int(redis.send("ZSCORE", key, name))
    return budgets


def check_usage(folder: Path, exchanges: Sequence[Exchange], budgets: Mapping[str, Counts], response_cap: int) -> bool:
    caveats = UsageCaveats()
    report = defaultdict[str, Counts](Counts)
    for usage in read_usage(folder, lambda _: True, EVERYTHING, caveats):
        if not usage.request["request_id"].startswith(REQUEST_ID_PREFIX):
            report[usage.request["request_id"]].update(usage.counts)
    billed = [(exchange, report.pop(exchange.request.request_id, Counts())) for exchange in exchanges]
    exact = [_is_exact(*pair) for pair in billed if pair[0].reply.complete]
    print(f"\nusage report: equal to the client's usage for {sum(exact)} of {len(exact)} complete responses")
    wrong = [
        f"{exchange}; usage {exchange.full_usage}, billed {dict(+counts)}"
        for exchange, counts in billed
        if not is_billed_correctly(exchange, counts)
    ]
    met = check_none("request billed wrongly", [*wrong, *report, *caveats.findings])
    for tenant, charged in budgets.items():
        met &= _check_budget(tenant, charged, [pair for pair in billed if pair[0].request.tenant == tenant])
    num_refused = sum(exchange.outcome is Outcome.OVER_BUDGET for exchange in exchanges)
    num_granted = budgets[CAPPED]["responses"]
    description = f"a budget of {response_cap} responses is used up exactly: {num_granted}, and {num_refused} refusals"
    return stats.bars({description: num_granted == response_cap and num_refused > 0}) and met


def is_billed_correctly(exchange: Exchange, counts: Counts) -> bool:
    """A complete response is billed exactly; any other for at least what arrived, and at most its full length."""
    request, reply = exchange.request, exchange.reply
    totals = _totals(counts)
    unstreamed_error = exchange.outcome is Outcome.ERROR_REPLY and not request.streamed
    if exchange.outcome is Outcome.OVER_BUDGET or unstreamed_error:
        return not any(totals)
    if reply.complete:
        return _is_exact(exchange, counts)
    num_input, num_output = exchange.full_usage
    num_received = sum(map(len, reply.texts.values()))
    return (
        totals[0] <= request.num_choices
        and totals[1] in ((num_input,) if totals[0] else (0, num_input))
        and num_received <= totals[2] <= num_output
    )


def _is_exact(exchange: Exchange, counts: Counts) -> bool:
    completed = tuple(counts[column] for column in _COLUMNS)
    return completed == _totals(counts) == (exchange.request.num_choices, *exchange.full_usage)


def _totals(counts: Counts) -> tuple[int, ...]:
    return tuple(counts[column] + counts[f"interrupted_{column}"] for column in _COLUMNS)


def _met_router_loss(exchange: Exchange) -> bool:
    """Whether its router was killed or stopped while it ran, or within a second after that."""
    return exchange.ended_at > exchange.router.ended_at - FLUSH_INTERVAL_S


def _check_budget(tenant: str, charged: Counts, billed: Sequence[tuple[Exchange, Counts]]) -> bool:
    """A killed router may leave unfinished responses uncharged, and a resume without a receipt is charged again."""
    reported, may_lack, may_repeat = Counts(), Counts(), Counts()
    for exchange, counts in billed:
        num_responses, *num_tokens = _totals(counts)
        amounts = {"responses": num_responses, "tokens": sum(num_tokens)}
        reported.update(amounts)
        cut_off = _met_router_loss(exchange) and not exchange.reply.complete
        if cut_off and exchange.router.killed:
            may_lack.update(amounts)
        if exchange.request.uses_sdk and (cut_off or (exchange.reply.resumes and tenant == ROAMING)):
            may_repeat.update(amounts)
    met = True
    for unit in ("tokens", "responses"):
        low, high, difference = -may_lack[unit], may_repeat[unit], charged[unit] - reported[unit]
        bound = f"within {low:+} to {high:+} of" if low or high else "equal to"
        description = f"{unit} charged to {tenant}'s budget {bound} the report's {reported[unit]}: {difference:+}"
        met &= stats.bars({description: reported[unit] > 0 and low <= difference <= high})
    return met
