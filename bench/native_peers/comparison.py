"""Paired measurements of Paceline and one setting of a peer. Each returns our speed as a multiple of the peer's."""

import statistics
from collections.abc import Mapping, Sequence
from itertools import takewhile

from bench.lib import stats
from bench.lib.progress import log_elapsed
from bench.lib.stats import alternating
from bench.native_peers.ours import Ours, Reading, prefill_rate, prefill_s
from bench.native_peers.peer import Completion, Engine, Setting
from bench.native_peers.screening import warm_up
from bench.speculation.pair.client import PLAIN, Response
from bench.speculation.pair.workload import Prompt

Ratio = stats.Interval | float
_PEER = "peer"


def paired_ratio(numerators: Sequence[float], denominators: Sequence[float]) -> Ratio:
    """Return the geometric mean of the ratios, with an interval if there are enough pairs."""
    if len(numerators) >= stats.MIN_REPEATS:
        return stats.ratio(numerators, denominators)
    return statistics.geometric_mean(numerators) / statistics.geometric_mean(denominators)


def _formatted(ratio: Ratio) -> str:
    return str(ratio) if isinstance(ratio, stats.Interval) else f"{ratio:.3g}"


def _whole_request_rates(outputs: Sequence[Response | Completion]) -> list[float]:
    return [len(output.tokens) / output.total_s for output in outputs]


async def compare_decoding(ours: Ours, setting: Setting, prompts: Mapping[Prompt, list[int]], max_tokens: int) -> Ratio:
    responses: list[Response] = []
    theirs: list[Completion] = []
    async with setting.start() as engine:
        await engine.complete(next(iter(prompts.values())), 2)  # It finishes loading before anything is timed.
        for turn, (prompt, ids) in enumerate(prompts.items()):
            for side in alternating(turn, ("plain", _PEER)):
                if side == _PEER:
                    await warm_up(engine, ids)
                    theirs.append(await engine.complete(ids, max_tokens))
                else:
                    responses.append(await ours.complete(prompt, PLAIN, max_tokens))
            log_elapsed(f"{prompt.kind}: Paceline {responses[-1].rate:.1f}, peer {theirs[-1].rate:.1f} tokens/s")
    their_rates = [output.rate for output in theirs]
    # Engines round differently, but a wrongly converted model would agree on hardly any token.
    num_equal = sum(
        sum(takewhile(bool, (a == b for a, b in zip(response.tokens, output.tokens, strict=False))))
        for response, output in zip(responses, theirs, strict=True)
    )
    print(f"  decoding, {len(prompts)} prompts x {max_tokens} tokens; {num_equal} tokens before the engines diverge")
    print(f"    {setting.name}: {stats.spread(their_rates)} tokens/s")
    rates = [response.rate for response in responses]
    ratio = paired_ratio(rates, their_rates)
    whole = paired_ratio(_whole_request_rates(responses), _whole_request_rates(theirs))
    print(
        f"    Paceline, plain: {stats.spread(rates)} tokens/s, {_formatted(ratio)} times as fast; "
        f"whole requests {_formatted(whole)}",
        flush=True,
    )
    return ratio


async def compare_short_prefill(ours: Ours, engine: Engine, reading: Reading, repeats: int) -> Ratio:
    ids = reading.first.prompt_tokens
    our_rates, their_rates = [], []
    for turn in range(repeats):
        for side in alternating(turn, (_PEER, "default")):
            if side == _PEER:
                await warm_up(engine, ids)
                their_rates.append(len(ids) / (await engine.complete(ids, 1)).prefill_s)
            else:
                our_rates.append(prefill_rate(await ours.prefill(reading.prompt)))
        log_elapsed(f"prefill: Paceline {our_rates[-1]:.1f}, peer {their_rates[-1]:.1f} tokens/s")
    ours.short_prefill_rates += our_rates
    rates = f"{stats.spread(their_rates)} tokens/s; Paceline {stats.spread(our_rates)}"
    print(f"    {len(ids)} tokens, {repeats} pairs: {rates}", flush=True)
    return paired_ratio(our_rates, their_rates)


async def compare_long_prefill(engine: Engine, reading: Reading, stop_after: float) -> tuple[float, bool]:
    """Also return whether the peer was stopped, which makes the ratio a lower bound."""
    ids, our_s = reading.first.prompt_tokens, prefill_s(reading.first)
    log_elapsed(f"the peer prefills {len(ids)} tokens, for up to about {stop_after * our_s:.0f} s")
    await warm_up(engine, ids)
    theirs = await engine.prefill(ids, stop_after * our_s)
    bound = f"stopped after {theirs.stopped}, so at most " if theirs.stopped else ""
    rates = f"{bound}{len(ids) / theirs.seconds:.3g} tokens/s; Paceline {len(ids) / our_s:.3g}"
    print(f"    {len(ids)} tokens, one sample each: {rates}", flush=True)
    return theirs.seconds / our_s, bool(theirs.stopped)
