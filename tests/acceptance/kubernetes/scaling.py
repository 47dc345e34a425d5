"""The autoscaler, with only the README's goals, under load for three to four verifiers."""

import statistics
import time

from tests.acceptance.kubernetes.cluster import Bars, wait_for
from tests.acceptance.kubernetes.load import failures, summary
from tests.acceptance.kubernetes.release import Release

ROW_MS = 4
PROMPT_TOKENS, OUTPUT_TOKENS = 40, 40
# With `work` seconds of rows arriving each second, a step of n verifiers takes step_ms / (1 - work / n). At 10 and
# 30 ms, that meets the goal of 75 ms from 3.1 verifiers. At 100 ms nothing does, and three are the fewest that keep up.
WORK = {10: 2.7, 30: 1.85, 100: 2.4}
GROWTH_S = 30
STEADY_S = 45
SHRINK_TIMEOUT_S = 420.0


def autoscale(step_ms: int, release: Release) -> Bars:
    """Load for three to four verifiers, without a profile."""
    cluster = release.cluster
    release.use({"pool.model": f"fake:step_ms={step_ms},row_ms={ROW_MS},eos=0"})
    per_s = 1e3 * WORK[step_ms] / ROW_MS / (PROMPT_TOKENS + OUTPUT_TOKENS)

    def size() -> int:
        return cluster.get("deployment", "paceline-verifier-main")["spec"]["replicas"]

    def ready_times() -> list[float]:
        times = [pod.ready_at for pod in cluster.ready_pods("verifier")]
        return times if len(times) == size() else []

    lengths = {"prompt_tokens": PROMPT_TOKENS, "max_tokens": OUTPUT_TOKENS}
    with release.clients.running("arrivals", per_s=per_s, **lengths) as load:
        wait_for(lambda: size() > 1, "the pool to grow")
        grown_at = time.time()
        first_size = len(wait_for(ready_times, "the new verifiers"))
        ready_at = time.time()
        time.sleep(STEADY_S)
        loaded_size, stopped_at = size(), time.time()
    started = min(record["start"] for record in load.records)
    late = [record for record in failures(load.records) if record["end"] > ready_at]
    last = [record["end"] - record["start"] for record in load.records if record["start"] > stopped_at - 10]
    print(f"{per_s:.1f} requests a second: {summary(load.records, 'requests')}")
    print(f"grew after {grown_at - started:.0f} s; {first_size} verifiers were ready after {ready_at - started:.0f} s")
    print(f"{len(late)} failed after that; finally {loaded_size} verifiers answered in {statistics.median(last):.1f} s")
    wait_for(lambda: size() < loaded_size, "the pool to shrink", SHRINK_TIMEOUT_S)
    print(f"shrank to {size()} verifiers {time.time() - stopped_at:.0f} s after the load")
    return {
        f"the pool grows within {GROWTH_S} s:": grown_at - started <= GROWTH_S,
        "it refuses nothing once its pods are ready:": not late,
        "it shrinks afterwards:": size() < loaded_size,
    }
