"""Two routers behave as one: conversations, rate limits and budgets."""

import signal
import time
from collections.abc import Callable

from tests.acceptance.kubernetes.cluster import Bars, Pod, wait_for
from tests.acceptance.kubernetes.load import failures, summary
from tests.acceptance.kubernetes.release import Release
from tests.deploy.helm import Object

SETTINGS = {"pool.model": "fake:step_ms=10,eos=0,order=2048"}  # each token depends on the whole conversation
NUM_FOLLOW_UPS = 1000
RECOVERY_S = 10
TOLERANCE = 0.05
_FILL_CACHE = "redis.call('SETRANGE', 'filler:' .. redis.call('TIME')[2] .. redis.call('DBSIZE'), 1000000, 'x')"


def num_served(records: list[Object]) -> int:
    return len(records) - len(failures(records))


def _fill_cache(release: Release) -> None:
    def has_evicted() -> int:
        release.valkey("redis", "-r", "400", "EVAL", _FILL_CACHE, "0")
        return release.valkey_counter("redis", "evicted_keys")

    print(f"the full cache evicted {wait_for(has_evicted, 'the cache to fill'):,} keys")


def _num_follow_ups(records: list[Object]) -> int:
    return sum(record["is_follow_up"] and not record["error"] for record in records)


def _check_conversations(release: Release, records: list[Object]) -> Bars:
    ids = [record["id"] for record in records if "id" in record]
    num_reused = _num_follow_ups([record for record in records if record["reused"]])
    print(summary(records, "turns"))
    print(f"{_num_follow_ups(records):,} follow-ups, {num_reused:,} of them on reused connections")
    print(summary(reads := release.clients.run("read_responses", ids=ids), "stored responses read afterwards"))
    return {
        f"at least {NUM_FOLLOW_UPS:,} follow-ups:": _num_follow_ups(records) >= NUM_FOLLOW_UPS,
        "no conversation is lost:": not failures(reads) and all(record["status"] != 400 for record in records),
        "none is mixed up:": len(set(ids)) == len(ids) and not any("is_mixed_up" in record for record in records),
    }


def follow_ups(release: Release) -> Bars:
    """Follow-ups through a router's deletion, an upgrade and a full cache."""
    release.use(SETTINGS)
    with release.clients.running("follow_ups") as load:
        load.wait_for_more(100)
        _fill_cache(release)
        release.cluster.delete_pod(release.cluster.pods("router")[0])
        release.settle()
        release.roll_out("router", "pool")
        load.wait_for_more(100)
        wait_for(lambda: _num_follow_ups(load.refresh()) >= NUM_FOLLOW_UPS, "the follow-ups")
    return _check_conversations(release, load.records) | {"no request fails or is reset:": not failures(load.records)}


def state_restart(release: Release) -> Bars:
    """Follow-ups and a budget while the state's Redis is restarted, and then the routers."""
    release.use(SETTINGS)
    cluster, budget = release.cluster, 60
    key = release.add_key(responses_per_month=budget)
    num_before = num_served(release.clients.run("arrivals", key=key, per_s=10, count=budget // 2))
    faults: dict[str, Callable[[Pod], None]] = {"deleted": cluster.delete_pod}
    if cluster.node:
        faults["killed"] = lambda pod: cluster.signal(pod, signal.SIGKILL)
    outages = []
    with release.clients.running("follow_ups") as load:
        for name, fault in faults.items():
            load.wait_for_more(100)
            (pod,) = cluster.pods("state")
            started = time.time()
            fault(pod)
            ready_at = max(started, cluster.restarted(pod).ready_at)
            time.sleep(1.5 * RECOVERY_S)
            outages.append((name, started, ready_at))
        release.roll_out("router")  # the old routers would remember the budget
        wait_for(lambda: _num_follow_ups(load.refresh()) >= NUM_FOLLOW_UPS, "the follow-ups")
    delays_s = []
    for name, started, ready_at in outages:  # only now, because a turn is recorded when it ends
        ends = [record["end"] for record in load.records if record["start"] < ready_at]
        delays_s.append(max([ready_at, *ends]) - ready_at)
        print(f"{name}: ready in {ready_at - started:.0f} s; turns waited until {delays_s[-1]:.1f} s later")
    num_after = num_served(release.clients.run("arrivals", key=key, per_s=10, count=budget))
    print(f"budget of {budget} responses: {num_before} before and {num_after} after")
    return _check_conversations(release, load.records) | {
        "the budget survives:": num_before + num_after == budget,
        "no request fails:": not failures(load.records),
        f"waits end within {RECOVERY_S} s of its being ready:": max(delays_s) <= RECOVERY_S,
    }


def limits(release: Release) -> Bars:
    """A rate limit and a budget, over both routers and a rollout."""
    release.use(SETTINGS)
    per_minute, budget = 60, 10_000
    limited, budgeted = release.add_key(requests_per_minute=per_minute), release.add_key(tokens_per_month=budget)
    with (
        release.clients.running("arrivals", key=limited, per_s=5) as rate,
        release.clients.running("arrivals", key=budgeted, per_s=4) as spending,
    ):
        rate.wait_for_total(2 * per_minute)
        release.roll_out("router")
        wait_for(lambda: len(failures(spending.refresh())) >= 40, "the budget to run out")
    elapsed_s = rate.records[-1]["start"] - rate.records[0]["start"]
    allowed = per_minute * (1 + elapsed_s / 60)  # a new key may send a minute's requests at once
    num_tokens = sum(record.get("tokens", 0) for record in spending.records)
    print(f"{per_minute} a minute: {num_served(rate.records)} served in {elapsed_s:.0f} s, of {allowed:.0f} allowed")
    print(f"{budget:,} tokens a month: {num_tokens:,} served")
    return {
        "the rate limit is kept within 5 %:": abs(num_served(rate.records) / allowed - 1) <= TOLERANCE,
        "the budget is kept within 5 %:": abs(num_tokens / budget - 1) <= TOLERANCE,
        "all other requests get status 429:": {r["status"] for r in rate.records + spending.records} == {200, 429},
    }


def cache_restart(release: Release) -> Bars:
    """Follow-ups while the cache's Redis is restarted."""
    release.use(SETTINGS)
    cluster = release.cluster
    addresses = [pod.address for component in ("router", "verifier") for pod in cluster.ready_pods(component)]

    def all_are_connected() -> bool:
        clients = release.valkey("redis", "CLIENT", "LIST")
        return all(f" addr={address}:" in clients for address in addresses)

    with release.clients.running("follow_ups") as load:
        wait_for(all_are_connected, "the cache's clients")
        (pod,) = cluster.pods("redis")
        cluster.delete_pod(pod)
        ready_at = cluster.restarted(pod).ready_at
        wait_for(all_are_connected, "the cache's clients")
        delay_s = time.time() - ready_at
    print(f"routers and verifiers reconnected {delay_s:.0f} s after it was ready; {summary(load.records, 'turns')}")
    return {
        f"they reconnect within {RECOVERY_S} s:": delay_s <= RECOVERY_S,
        "no request fails:": not failures(load.records),
    }


def long_conversation(release: Release) -> Bars:
    """The size of 300 turns of 3 KB."""
    num_turns, turn_bytes, context = 300, 3000, 2**20  # a fake model has a token for each byte
    engine = {"context_length": context, "kv_tokens": 2 * context}
    release.use({"pool.model": "fake:eos=0", "verifiers.main.config.engine": engine})
    records = release.clients.run("long_conversation", num_turns=num_turns, turn_bytes=turn_bytes)
    every_key = "local n = 0 for _, key in ipairs(redis.call('KEYS', '*')) do "
    measure = "n = n + redis.call('MEMORY', 'USAGE', key, 'SAMPLES', 0) end return n"
    num_bytes = int(release.valkey("state", "EVAL", every_key + measure, "0"))
    print(f"{summary(records, 'turns')}; all keys of the state's Redis take {num_bytes / 1e6:.2f} MB")
    return {
        "the last turn reads all earlier ones:": records[-1].get("input_tokens", 0) >= num_turns * turn_bytes,
        "at most 2 MB are stored:": num_bytes <= 2e6,
    }
