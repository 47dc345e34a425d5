"""Reads what a tenant was charged, and drives streams token by token."""

from collections import Counter
from contextlib import aclosing
from dataclasses import replace

from paceline.common.types.requests import Budget, Quota, Resume
from paceline.router.audit.reading import Search
from paceline.router.audit.usage import UsageCaveats, read_usage
from paceline.router.tenants.budgets.file_store import SqliteCounters
from paceline.router.tenants.budgets.ledger import BudgetLedger

from tests.support.waiting import PATIENCE_S
from tests.unit.router.router_kit import ask, tokens_of

AMPLE = 10**9


async def charged(folder, tenant="acme"):
    """Return the tokens and responses in the budget file."""
    ledger = BudgetLedger([SqliteCounters(folder / "budgets", PATIENCE_S)])
    await ledger.sync(tenant)
    used = tuple(-ledger.remaining(tenant, Budget(unit, "month", 0)) for unit in ("tokens", "responses"))
    await ledger.close()
    return used


def reported(folder, tenant="acme", since=0.0):
    """Return the tokens and responses in the usage report, interrupted or not."""
    totals, caveats = Counter(), UsageCaveats()

    def wanted(request):
        return request["tenant"] == tenant and request["time"] >= since

    for usage in read_usage(folder / "audit", wanted, Search(since=since), caveats):
        totals.update({name.removeprefix("interrupted_"): count for name, count in usage.counts.items()})
    assert not caveats.findings
    return totals["input_tokens"] + totals["output_tokens"], totals["responses"]


def budgeted(max_tokens, limit=AMPLE, **fields):
    quota = Quota(budgets=(Budget("tokens", "month", limit),))
    return ask(max_tokens, **{"model": "big", "tenant": "acme", "quota": quota} | fields)


async def read(stream, num_tokens):
    """Return a new stream's ``Started`` and its first tokens. The scripted verifier commits one per round."""
    started, *rounds = [await anext(stream) for _ in range(num_tokens + 1)]
    return started, tokens_of(rounds)


async def break_off(router, request, num_tokens, meter=None):
    async with aclosing(router.generate(request, meter)) as stream:
        return await read(stream, num_tokens)


def resuming(request, started, received):
    """Return what the SDK sends after a broken stream."""
    resume = Resume(started.prompt_tokens, received, started.seed, started.numerics_class, 9, started.session_id)
    return replace(request, model=started.model, tokens=None, resume=resume)
