"""Checks that the run exercised what it claims to, and that the services reported no bug."""

from collections import Counter, defaultdict
from collections.abc import Sequence

from prometheus_client.parser import text_string_to_metric_families

from bench.lib import stats
from bench.lib.checkout import RELEASE_VERSION
from tests.acceptance.soak.audit import Session
from tests.acceptance.soak.cluster import Cluster
from tests.acceptance.soak.faults import KILL, Fault
from tests.acceptance.soak.findings import bugs_in, check_none
from tests.acceptance.soak.traffic import Exchange

MIN_PERMANENT_SHARE = 0.1  # about half of the sessions use no draft worker, and each role has two members


def check_faults(faults: Sequence[Fault], exchanges: Sequence[Exchange], sessions: Sequence[Session]) -> bool:
    """Print how much work the victims had when the faults began, and how much had to leave them."""
    by_name = defaultdict[str, list[Fault]](list)
    for fault in faults:
        by_name[fault.name].append(fault)
    print(f"\n{'fault':40}times  on the release  longest, s  work in flight  moved or failed")
    missed = []
    for name, group in sorted(by_name.items()):
        in_flight, moved = map(sum, zip(*(_work_hit(fault, exchanges, sessions) for fault in group), strict=True))
        num_old = sum(fault.victim is not None and fault.victim.is_release for fault in group)
        longest_s = max(fault.ended_at - fault.started_at for fault in group)
        print(f"{name:40}{len(group):5}{num_old:16}{longest_s:12.1f}{in_flight:16}{moved:17}")
        if not in_flight or (group[0].action == KILL and not moved):
            missed.append(name)
    return check_none("kind of fault that hit no work in flight", missed)


def _work_hit(fault: Fault, exchanges: Sequence[Exchange], sessions: Sequence[Session]) -> tuple[int, int]:
    victim, start, end = fault.victim, fault.started_at, fault.ended_at
    if victim is None or fault.role == "router":
        sent = [item for item in exchanges if victim in (None, item.router) and item.ended_at > start]
        cut = (item.reply.resumes > 0 or item.failed_over_http for item in sent if item.started_at < end)
        return sum(item.started_at < start for item in sent), sum(cut) if victim else 0
    held = [session for session in sessions if session.started_at < start < session.ended_at and session.used(victim)]
    return len(held), sum(victim.ready.incarnation not in session.last_workers for session in held)


def check_members(cluster: Cluster, sessions: Sequence[Session], halfway_at: float) -> bool:
    met = True
    late = [session for session in sessions if session.started_at > halfway_at]
    for role, member in cluster.permanent.items():
        share = sum(session.used(member) for session in late) / len(late)
        met &= stats.at_least(f"the permanent {role}'s share of the second half's sessions", share, MIN_PERMANENT_SHARE)
    released = [member for member in cluster.members if member.is_release]
    num_old = sum(any(map(session.used, released)) for session in sessions)
    upgraded = num_old > 0 and not any(member.is_release for member in cluster.running)
    met &= stats.bars({f"release {RELEASE_VERSION} served sessions, and was replaced: {num_old}": upgraded})
    old_hosts = {member.host for member in released}
    bugs = bugs_in(child.log for host, child in cluster.children.items() if host not in old_hosts)
    return check_none("internal error in this version's logs", bugs) and met


def check_cache(verifier_metrics: str) -> bool:
    events = Counter[tuple[str, str]]()
    for family in text_string_to_metric_families(verifier_metrics):
        for sample in family.samples:
            if sample.name == "paceline_cache_records_total":
                events[sample.labels["tier"], sample.labels["event"]] += int(sample.value)
    loaded = events["memory", "hits"], events["redis", "read"], events["folder", "read"]
    stored = events["memory", "kept"], events["redis", "written"], events["folder", "written"]
    # A tier is read only while that is faster than computing, which depends on the machine's load.
    description = f"the permanent verifier's cache in memory, Redis and files: {stored} blocks stored, {loaded} loaded"
    return stats.bars({description: all(stored) and any(loaded)})
