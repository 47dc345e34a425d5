"""One format with one kernel variant: collects the samples that the selected measures need, and judges them."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Set as AbstractSet
from dataclasses import replace

from paceline.types.workers import AUTO

from bench.everyday import figures, workload
from bench.everyday.collector import Collector, Samples
from bench.everyday.options import TARGET, default_server
from bench.everyday.paceline_server import PacelineServer
from bench.everyday.sides import Side
from bench.lib.checkout import RELEASE, RELEASE_0_3, release_checkout
from bench.speculation.pair.client import PLAIN, fixed
from bench.speculation.pair.everyday import bars, rounds

MEASURES = ("plain", "release", "previous", "untuned", "accepted", "rounds")
_RELEASES = {"release": RELEASE_0_3, "previous": RELEASE}  # the commit that each of these measures compares with


async def measure(
    arguments: Namespace, weights: str, kernels: str, measures: AbstractSet[str], collector: Collector
) -> bool:
    server = default_server(arguments, weights, kernels)
    conversations = workload.HELD_OUT[: arguments.conversations]
    met = True
    samples: Samples = {}
    if "rounds" in measures:
        met &= rounds.judge(await rounds.collect(collector, server, conversations, arguments.max_tokens))
    if sides := _timed_sides(arguments, server, measures):
        samples = await collector.collect(sides, conversations, arguments.block)
        figures.print_samples(samples, conversations)
        met &= bars.judge_speed(samples, weights)
    if "plain" in measures and arguments.draft_model == AUTO:  # `up` estimates only a draft that it chose
        met &= bars.judge_estimate(samples)
    if "accepted" in measures:
        drafted = await collector.collect_untimed(_fixed_k_sides(arguments, server), conversations, arguments.block)
        met &= bars.judge_accepted_length(drafted, _accepted_length_bar(arguments))
        samples |= drafted
    return bars.judge_tokens(samples) and met


def _timed_sides(arguments: Namespace, server: PacelineServer, measures: AbstractSet[str]) -> list[Side]:
    """The default side's server is in the middle, so that it is close in time to all the others."""
    length = arguments.max_tokens
    sides = []
    for name, commit in _RELEASES.items():
        if name in measures:
            checkout = arguments.against or release_checkout(commit)
            sides.append(Side(name, PacelineServer(server.model, kernels=server.kernels, checkout=checkout), length))
    if measures & {"plain", "untuned"}:
        sides.append(Side("plain", server, length, {"speculation": PLAIN}))
    if sides:
        sides.append(Side("default", server, length))
    if "untuned" in measures:
        sides.append(Side("untuned", replace(server, draft_model=arguments.untuned_draft), length))
    return sides


def _fixed_k_sides(arguments: Namespace, server: PacelineServer) -> list[Side]:
    servers = {"default": server, "untuned": replace(server, draft_model=arguments.untuned_draft)}
    options = {"speculation": fixed(bars.K)}
    return [Side(f"{name} at K = {bars.K}", each, arguments.max_tokens, options) for name, each in servers.items()]


def _accepted_length_bar(arguments: Namespace) -> float:
    if arguments.model != TARGET:
        return bars.OTHER_TARGET_BAR
    return bars.SHIPPED_DRAFT_BAR if arguments.draft_model == AUTO else bars.GIVEN_DRAFT_BAR
