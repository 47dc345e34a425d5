"""Replaces each part of the speculation policy with a trivial alternative."""

from collections import defaultdict
from concurrent.futures import Executor
from statistics import geometric_mean

from bench.lib import stats
from bench.speculation.ablation.cases import LOADS, serving_time_s, texts
from bench.speculation.ablation.variants import ABLATIONS
from bench.speculation.replay.recording import Recording

BEST_LOAD_BAR = 1.02
WORST_LOAD_BAR = 0.98


def measure(recording: Recording, pool: Executor) -> bool:
    variants = {variant for pair in ABLATIONS.values() for variant in pair}
    gains = defaultdict(list)
    print("SIMULATED; throughput with each part, as a multiple of that without it")
    for load in LOADS:
        by_text = {
            name: {variant: pool.submit(serving_time_s, text, load, variant) for variant in variants}
            for name, text in texts(recording, load).items()
        }
        print(f"{load}: mean ({', '.join(by_text)})")
        for part, (with_part, without) in ABLATIONS.items():
            ratios = [seconds[without].result() / seconds[with_part].result() for seconds in by_text.values()]
            gains[part].append(geometric_mean(ratios))
            print(f"  {part}: {gains[part][-1]:.3f} ({', '.join(f'{ratio:.3f}' for ratio in ratios)})", flush=True)
    met = [judge(part, by_load) for part, by_load in gains.items()]
    return all(met)


def judge(part: str, gains_by_load: list[float]) -> bool:
    met = stats.goal_at_least(f"{part}, at its best load", max(gains_by_load), BEST_LOAD_BAR)
    return stats.at_least(f"{part}, at its worst load", min(gains_by_load), WORST_LOAD_BAR) and met
