"""Compares the gains that `paceline advise` predicts with those served on other prompts of the same kinds.

A served gain is plain decoding's total request time over the setting's, from sending to the last token, over HTTP, with
no prompt cached. One stream takes each prompt through all settings in turn. More streams form a closed loop, and the
settings run in alternating order for several passes, whose median gain counts. Every candidate is served with default
settings, and the best predicted one also at three fixed draft lengths. The cases:

  large   SmolLM2-1.7B with n-gram lookup, the 135M and the 360M, at 1 and 8 streams
  small   SmolLM2-360M with n-gram lookup and the 135M, at 1, 8 and 32 streams
  demo    SmolLM2-135M with n-gram lookup and its shipped drafter, at 1 and 8 streams
  time    the command's duration for the three candidates of `large`, with default options

Bars: every predicted gain is within 15 % of the served one; the recommendation reaches 0.95 of the best served setting;
in `small`, a draft model that loses is advised against; no token differs from plain decoding; and the command takes at
most twice as long as it needs to start, load the target and generate the answers in one batch.
"""

import asyncio
import statistics
import sys
from argparse import ArgumentParser, Namespace
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from paceline.advisor.advice import DrafterOption
from paceline.local.spec import SHIPPED
from paceline.types.errors import InvalidRequest

from bench.lib import report, stats
from bench.lib.arguments import PROMPTS, SampleSize, base_parser, parse
from bench.lib.stats import alternating
from bench.speculation.advise.advising import Split, run_advise, split_prompts
from bench.speculation.advise.comparison import LoadCase, Setting
from bench.speculation.advise.serving import Server, start_server
from bench.speculation.pair import client
from bench.speculation.pair.cases import exit_status, positive
from bench.speculation.pair.client import Response, Speculation
from bench.speculation.pair.pairs import check_identical, log_progress

MAX_TIME_RATIO = 2.0
_MODEL = "HuggingFaceTB/SmolLM2-{}-Instruct".format
_PLAIN_PHASES = ("load target", "generate")


@dataclass(frozen=True, slots=True)
class Case:
    model: str
    drafters: tuple[str, ...]  # options of the command
    loads: tuple[int, ...] = (1, 8)
    expects_loss: bool = False


CASES = {
    "large": Case(_MODEL("1.7B"), (f"--draft-model={_MODEL('135M')}", f"--draft-model={_MODEL('360M')}")),
    "small": Case(_MODEL("360M"), (f"--draft-model={_MODEL('135M')}",), (1, 8, 32), expects_loss=True),
    "demo": Case("demo", (f"--drafter-checkpoint={SHIPPED['demo']}",)),
}


async def serve(
    servers: Mapping[DrafterOption, Server], case: LoadCase, split: Split, arguments: Namespace
) -> dict[Setting | None, list[Response]]:
    """Return the responses of each setting in the same order. None is plain decoding, on the n-gram cluster."""
    sides: dict[Setting | None, tuple[Server, Speculation]] = {None: (next(iter(servers.values())), client.PLAIN)}
    for setting in case.predictions():
        speculation = client.fixed(setting.k, setting.candidate.method) if setting.k else client.DEFAULT
        sides[setting] = servers[setting.candidate], speculation
    responses: dict[Setting | None, list[Response]] = defaultdict(list)
    options = {"max_tokens": arguments.max_tokens, "temperature": arguments.temperature}
    if case.streams == 1:
        tenants = {side: server.new_tenant() for side, (server, _) in sides.items()}
        for turn, prompt in enumerate(split.served):
            log_progress(f"1 stream, prompt {turn + 1} of {len(split.served)}")
            for side, (_, speculation) in alternating(turn, sides.items()):
                responses[side].append(await tenants[side].complete(prompt, speculation, **options))
        return responses
    for turn in range(arguments.passes):
        for side, (server, speculation) in alternating(turn, sides.items()):
            log_progress(f"{case.streams} streams, pass {turn + 1}: {side or 'plain'}")
            responses[side] += await server.closed_loop(split.served, speculation, case.streams, **options)
    return responses


def total_seconds(responses: Sequence[Response]) -> float:
    return sum(response.arrivals[-1] - response.sent_at for response in responses)


def gains_by_pass(plain: Sequence[Response], own: Sequence[Response], num_passes: int) -> list[float]:
    size = len(plain) // num_passes
    passes = [slice(start, start + size) for start in range(0, len(plain), size)]
    return [total_seconds(plain[one]) / total_seconds(own[one]) for one in passes]


def tokens_per_round(responses: Sequence[Response]) -> float:
    """Without the prefill's round. The tokens of one round share an arrival time."""
    num_tokens = sum(len(response.tokens) - 1 for response in responses)
    return num_tokens / max(1, sum(len(set(response.arrivals)) - 1 for response in responses))


def print_tokens_per_round(load: LoadCase, responses: Mapping[Setting | None, Sequence[Response]]) -> None:
    """At a fixed K the rounds are predicted exactly, so any difference comes from the choice of prompts."""
    lengths = {item.candidate: item.accepted_length_by_k for item in load.advice.candidates}
    for setting, own in responses.items():
        if setting and setting.k:
            advised = lengths[setting.candidate][setting.k]
            print(f"{setting}, tokens per round: advised prompts {advised:.3g}, served {tokens_per_round(own):.3g}")


async def compare(case: Case, split: Split, arguments: Namespace) -> bool:
    options = [f"--model={case.model}", *case.drafters, f"--max-tokens={arguments.max_tokens}"]
    options += [f"--temperature={arguments.temperature}", *(f"--streams={streams}" for streams in case.loads)]
    advice, _ = await asyncio.to_thread(run_advise, split.advised, options)
    print(f"{advice.target.model_id}; step costs {advice.costs.description}")
    for note in advice.notes:
        print(f"note: {note}")
    print(f"{len(split.served)} other prompts served, up to {arguments.max_tokens} tokens")
    met, losses, compared = [], [], []
    async with AsyncExitStack() as stack:
        servers = {
            item.candidate: await stack.enter_async_context(start_server(case.model, item.candidate))
            for item in advice.candidates
        }
        for capacity in advice.plain:
            load = LoadCase(advice, capacity.streams)
            responses = await serve(servers, load, split, arguments)
            plain = responses.pop(None)
            rate = load.streams * sum(len(response.tokens) for response in plain) / total_seconds(plain)
            print(
                f"{load.streams} streams, plain tokens/s: predicted {capacity.tokens_per_second:.3g}, served {rate:.3g}"
            )
            num_passes = 1 if load.streams == 1 else arguments.passes
            gains = {side: gains_by_pass(plain, own, num_passes) for side, own in responses.items() if side}
            # The median, because a stall of the machine slows down a whole pass of one setting.
            served = {side: statistics.median(passes) for side, passes in gains.items()}
            print_tokens_per_round(load, responses)
            if num_passes > 1:
                for side, passes in gains.items():
                    print(f"{side}, gain by pass: {', '.join(f'{gain:.3g}' for gain in passes)}")
            met.append(load.judge(served))
            losses += [f"{setting} at {load.streams} streams" for setting in load.correct_losses(served)]
            compared += [pair for own in responses.values() for pair in zip(plain, own, strict=True)]
    if case.expects_loss:
        met.append(stats.bars({f"a loss is called correctly ({'; '.join(losses) or 'none'})": bool(losses)}))
    return all([check_identical(compared), *met])


async def time_command(split: Split, arguments: Namespace) -> bool:
    case = CASES["large"]
    shortened = [f"--max-tokens={arguments.max_tokens}"] if arguments.quick else []
    advice, total_s = await asyncio.to_thread(
        run_advise, split.advised, [f"--model={case.model}", *case.drafters, *shortened]
    )
    start_s = total_s - sum(advice.seconds.values())
    phases = ", ".join(f"{name} {seconds:.1f}" for name, seconds in advice.seconds.items())
    print(f"{len(advice.candidates)} candidates in {total_s:.1f} s: start and exit {start_s:.1f}, {phases}")
    print(f"the whole command relative to generation alone: {total_s / advice.seconds['generate']:.3g}")
    plain_s = start_s + sum(advice.seconds[name] for name in _PLAIN_PHASES)
    return stats.goal_at_most(
        "the whole command relative to starting, loading and generating", total_s / plain_s, MAX_TIME_RATIO
    )


def parser() -> ArgumentParser:
    options = base_parser(__doc__)
    add = options.add_argument
    add(
        "--cases",
        nargs="+",
        choices=[*CASES, "time"],
        default=SampleSize([*CASES, "time"], quick=["demo"]),
        help="cases to run (default: %(default)s)",
    )
    add(
        "--prompts",
        type=Path,
        default=PROMPTS,
        metavar="FOLDER",
        help="JSONL files, one per kind of prompt (default: bench/prompts)",
    )
    add("--temperature", type=float, default=0.0, help="sampling temperature (default: %(default)s)")
    sizes = {
        "--advised": (SampleSize(8, quick=2), "prompts of each kind that are advised on"),
        "--served": (SampleSize(4, quick=2), "other prompts of each kind that are served"),
        "--max-tokens": (SampleSize(64, quick=32), "output tokens per request"),
        "--passes": (SampleSize(3, quick=1), "closed loops per setting at more than one stream"),
    }
    for flag, (default, description) in sizes.items():
        add(flag, type=positive, default=default, metavar="N", help=f"{description} (default: %(default)s)")
    return options


def main(argv: Sequence[str]) -> int:
    options = parser()
    arguments = parse(options, "advise", argv)
    try:
        split = split_prompts(arguments.prompts, arguments.advised, arguments.served)
    except (ValueError, InvalidRequest) as error:
        options.error(str(error))
    passed = {}
    for name in arguments.cases:
        # Each case has its own report, so that one can be repeated without the others.
        with report.reporting(f"advise_{name}", arguments):
            print(
                f"{report.header('advise', argv)}\n\ncase {name}: {len(split.advised)} prompts advised on", flush=True
            )
            run = partial(compare, CASES[name]) if name in CASES else time_command
            passed[name] = asyncio.run(run(split, arguments))
    return exit_status(passed, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
