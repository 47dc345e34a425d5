"""The draft model's accepted length at a fixed K, by language, against that of release 0.4.0."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain

from bench.everyday import figures
from bench.everyday.collector import Collector, Samples
from bench.everyday.paceline_server import PacelineServer
from bench.everyday.sides import Server, Side
from bench.everyday.workload import Conversation
from bench.lib import stats
from bench.speculation.pair.client import fixed

K = 4
ENGLISH = "in English"
OTHER = "outside English"
THINKING = "with thinking on other languages"
BARS = {ENGLISH: 1.0, OTHER: 1.1}
_MAX_TOKENS = 200
_SEED_OFFSETS = (0, 1000)  # four answers would be too few for an interval
_DEADLINE = "router.draft_deadline_ms=10000"
Groups = Mapping[str, Sequence[Conversation]]


def by_language(conversations: Sequence[Conversation]) -> Groups:
    """Thinking is off outside English, because SmolLM3 thinks in English about most questions."""
    other = [each for each in conversations if each.kind == "language"]
    groups = {
        ENGLISH: [each for each in conversations if each not in other],
        OTHER: [replace(each, seed=each.seed + offset, may_think=False) for each in other for offset in _SEED_OFFSETS],
        THINKING: other,
    }
    return {name: group for name, group in groups.items() if group}


def unhurried(server: PacelineServer) -> PacelineServer:
    """The usual deadline cuts drafts short, which would make their accepted length depend on speed."""
    return replace(server, settings=(_DEADLINE, *server.settings))


async def collect(
    collector: Collector, servers: Mapping[str, Server], groups: Groups, max_tokens: int, concurrency: int
) -> Samples:
    length = min(max_tokens, _MAX_TOKENS)
    print(f"accepted length at K = {K}, in the first {length} tokens", flush=True)
    sides = [Side(name, server, length, {"speculation": fixed(K)}) for name, server in servers.items()]
    return await collector.collect_untimed(sides, list(chain(*groups.values())), concurrency)


def judge(samples: Samples, groups: Groups) -> bool:
    lengths = {}
    for side, answers in samples.items():
        print(f"{side}:")
        figures.print_origins(answers)
        found = [answer.accepted_length for answer in answers if answer.accepted_length]
        if len(found) < len(answers):
            return stats.bars({f"answers without a verified draft: {len(answers) - len(found)}": False})
        lengths[side] = dict(zip(chain(*groups.values()), found, strict=True))
    figures.print_same_answers(samples, "default", "previous")
    met = True
    for name, group in groups.items():
        default = [lengths["default"][each] for each in group]
        previous = [lengths["previous"][each] for each in group]
        print(f"\n{name}: {stats.spread(default)}, against {stats.spread(previous)}")
        ratios = []
        for conversation, one, other in zip(group, default, previous, strict=True):
            print(f"  {conversation.name:22}{one:6.2f}{other:6.2f}")
            ratios.append(one / other)
        label = f"relative accepted length {name}"
        if name in BARS:
            met &= stats.goal_at_least(label, stats.median(ratios), BARS[name])
        else:
            print(f"{label}: {stats.spread(ratios)}")
    return met
