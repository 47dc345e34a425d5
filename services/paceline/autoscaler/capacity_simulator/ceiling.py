"""An upper bound on SLO attainment, which holds for any number of verifiers."""

import numpy as np

from paceline.autoscaler.capacity_simulator.prefixes import PrefixCaches
from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.workload import Arrivals
from paceline.autoscaler.planning.observation import ratio
from paceline.autoscaler.planning.settings import PerfModel


def best_possible_share(scenario: Scenario, arrivals: Arrivals) -> float:
    """Return the share whose first token would be in time on an idle verifier that has cached all earlier prompts."""
    perf = PerfModel(scenario.profile)
    caches = PrefixCaches(scenario, arrivals)
    step_tokens = scenario.profile.step_tokens
    in_time = np.zeros(len(arrivals.times))
    for request, context_tokens in enumerate(arrivals.prompt_tokens.tolist()):
        full_steps, rest = divmod(caches.place(request, ""), step_tokens)
        caches.store(request, "")
        ttft_s = full_steps * perf.step_s(step_tokens, context_tokens)
        if rest:
            ttft_s += perf.step_s(rest, context_tokens)
        in_time[request] = ttft_s <= scenario.goals.ttft_ms / 1e3
    return ratio(float(in_time @ arrivals.weights), float(arrivals.weights.sum()))
