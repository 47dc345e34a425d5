"""The cases without useful drafts, on a fake engine whose step lasts as long as a GPU's."""

import asyncio
from argparse import Namespace
from functools import partial
from itertools import count, islice, product

from paceline_client import AsyncClient, Speculation

from bench.lib.checkout import THIS, RunningCluster
from bench.serving.pace.clients import sdk_completions
from bench.serving.pace.clusters import Endpoint, endpoint_of, frozen, router_for, router_settings
from bench.serving.pace.samples import Load, Sample, Setting, judge, measure_in_turn, ratios, take_sample
from bench.speculation.replay.processes import Addresses, network_delay

STEP_S = 0.008
UP_OPTIONS = (f"--model=fake:step_ms={1e3 * STEP_S:g},eos=0",)
AUTO, OFF = Speculation(), Speculation(mode="off")
TEMPERATURE = 4.0  # at 1, the fake model repeats itself enough for lookups to gain
PLAIN_TOKENS = 256
PAIRED_TOKENS = 128  # saves time, and only adds weight to the fixed costs of a request
QUICK_TOKENS = 32
MIN_SHARES = {1: 0.95, 16: 0.9, 64: 0.8}  # by concurrency
ROUND_TRIP_S = 0.002
MIN_FAULT_RATIO = 0.97
RECOVERY_TIMEOUT_S = 60.0
_SEEDS = count()


def engine_share(sample: Sample) -> float:
    """Return the share of one token per request and step. Lucky drafts are left out, or they would hide idle time."""
    return (sample.num_tokens - sample.counts["accepted_tokens"]) / len(sample.answers) * STEP_S / sample.seconds


def _new_load(concurrency: int, num_tokens: int, speculation: Speculation = AUTO) -> Load:
    options = {"max_tokens": num_tokens, "temperature": TEMPERATURE, "speculation": speculation}
    return [{"prompt": f"{seed} hi", "seed": seed, **options} for seed in islice(_SEEDS, concurrency)]


async def _sample_new_text(endpoint: Endpoint, load: Load) -> Sample:
    """Change the seeds, because the draft worker would look up the responses that another setting received."""
    reseeded = [{**request, "seed": next(_SEEDS)} for request in load]
    return await take_sample(sdk_completions, endpoint, reseeded)


async def _warm_up(*endpoints: Endpoint) -> None:
    for endpoint in endpoints:
        await take_sample(sdk_completions, endpoint, _new_load(max(MIN_SHARES), QUICK_TOKENS))


async def plain(cluster: RunningCluster, arguments: Namespace) -> bool:
    num_tokens = QUICK_TOKENS if arguments.quick else PLAIN_TOKENS
    print(f"SIMULATED step times; share of the engine's rate, with {num_tokens} tokens per request")
    met = True
    endpoint = endpoint_of(cluster)
    await _warm_up(endpoint)
    settings = {THIS: partial(take_sample, sdk_completions, endpoint)}
    for concurrency, speculation in product(arguments.streams, (OFF, AUTO)):
        label = f"concurrency {concurrency}, speculation {speculation.mode}"
        loads = [_new_load(concurrency, num_tokens, speculation) for _ in range(arguments.repeats)]
        samples = await measure_in_turn(label, settings, loads)
        met &= judge(label, list(map(engine_share, samples[THIS])), MIN_SHARES.get(concurrency))
    return met


async def faults(cluster: RunningCluster, arguments: Namespace) -> bool:
    num_tokens = QUICK_TOKENS if arguments.quick else PAIRED_TOKENS
    print(f"SIMULATED step times; share of the engine's rate in auto mode, with {num_tokens} tokens per request")
    direct, config = endpoint_of(cluster), router_settings(cluster)

    async def sample_frozen(load: Load) -> Sample:
        with frozen(cluster.service_processes()["draft"]):
            sample = await _sample_new_text(direct, load)
        await _until_drafting(direct)
        return sample

    met = True
    with network_delay(Addresses(*config["verifiers"], *config["drafts"]), ROUND_TRIP_S) as proxies:
        async with router_for(proxies, direct.pids, config) as delayed:
            await _warm_up(direct, delayed)
            settings: dict[str, Setting] = {
                "delayed": partial(_sample_new_text, delayed),
                "undisturbed": partial(_sample_new_text, direct),
                "frozen": sample_frozen,
            }
            for concurrency in arguments.streams:
                label = f"concurrency {concurrency}"
                loads = [_new_load(concurrency, num_tokens) for _ in range(arguments.repeats)]
                samples = await measure_in_turn(label, settings, loads)
                undisturbed = samples.pop("undisturbed")
                for fault, disturbed in samples.items():
                    met &= judge(
                        f"{label}, {fault} / undisturbed", ratios(engine_share, disturbed, undisturbed), MIN_FAULT_RATIO
                    )
    return met


async def _until_drafting(endpoint: Endpoint) -> None:
    """Wait until the router uses the draft worker again, so that it has to detect every freeze anew."""
    speculation = Speculation(mode="fixed", max_draft_tokens=2)
    async with asyncio.timeout(RECOVERY_TIMEOUT_S), AsyncClient(endpoint.address) as client:
        while True:
            # Whichever letter follows, the prompt has a match for it.
            prompt = "".join(f"aaa{letter}" for letter in "bcdefghijklmnopqrstuvwxyz ") + "aaa"
            response = await client.generate(prompt, max_tokens=8, speculation=speculation)
            if response.speculation.drafted_tokens and not response.speculation.missed_drafts:
                return
