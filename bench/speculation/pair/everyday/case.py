"""The measures of one format with one kernel variant. Each collects its samples and judges them."""

from argparse import Namespace

from paceline.common.types.workers import AUTO

from bench.everyday import figures
from bench.everyday.collector import Collector, Samples
from bench.everyday.options import TARGET, default_server, selected_conversations
from bench.everyday.paceline_server import PacelineServer
from bench.everyday.sides import Side
from bench.lib.checkout import RELEASE_0_4, release_checkout
from bench.speculation.pair.client import PLAIN
from bench.speculation.pair.everyday import accepted, bars, rounds


class Measures:
    def __init__(self, arguments: Namespace, weights: str, kernels: str) -> None:
        self._arguments = arguments
        self._weights = weights
        self._kernels = kernels
        self._conversations = selected_conversations(arguments)

    async def plain(self, collector: Collector) -> bool:
        samples = await self._timed(collector, "plain")
        goal = bars.PLAIN_BARS[self._weights] if self._arguments.model == TARGET else bars.OTHER_PLAIN_BAR
        met = bars.judge_speedup(samples, goal)
        if self._arguments.draft_model == AUTO:  # `up` estimates only a draft that it chose
            met &= bars.judge_estimate(samples)
        return bars.judge_tokens(samples) and met

    async def previous(self, collector: Collector) -> bool:
        samples = await self._timed(collector, "previous")
        met = bars.judge_gain(samples, self._arguments.model)
        return bars.judge_draft_memory(samples) and met

    async def accepted(self, collector: Collector) -> bool:
        servers = {
            "default": accepted.unhurried(self._server()),
            "previous": accepted.unhurried(self._previous_server()),
        }
        groups = accepted.by_language(self._conversations)
        samples = await accepted.collect(collector, servers, groups, self._arguments.max_tokens, self._arguments.block)
        return accepted.judge(samples, groups)

    async def rounds(self, collector: Collector) -> bool:
        curves = await rounds.collect(collector, self._server(), self._conversations, self._arguments.max_tokens)
        return rounds.judge(curves)

    async def _timed(self, collector: Collector, reference: str) -> Samples:
        """Time the sides of all selected measures in turn, since they share the default side. Return two of them."""
        arguments = self._arguments
        sides = []
        if "previous" in arguments.measures:
            sides.append(Side("previous", self._previous_server(), arguments.max_tokens))
        sides.append(Side("default", self._server(), arguments.max_tokens))
        if "plain" in arguments.measures:
            sides.append(Side("plain", self._server(), arguments.max_tokens, {"speculation": PLAIN}))
        collected = await collector.collect(sides, self._conversations, arguments.block)
        samples = {name: collected[name] for name in (reference, "default")}
        figures.print_samples(samples, self._conversations)
        return samples

    def _server(self) -> PacelineServer:
        return default_server(self._arguments, self._weights, self._kernels)

    def _previous_server(self) -> PacelineServer:
        checkout = self._arguments.against or release_checkout(RELEASE_0_4)
        return PacelineServer(self._server().model, self._arguments.previous_draft, self._kernels, checkout=checkout)
