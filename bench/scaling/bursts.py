"""Generated on/off traffic: short bursts with gaps of minutes, over a light background load."""

from dataclasses import dataclass

import numpy as np
from paceline.autoscaler.capacity_simulator.workload import Arrivals, Floats

MIN_PEAK_TO_MEAN, MAX_PEAK_TO_MEAN = 10, 20
BACKGROUND_SHARE = 0.1  # of all requests
MAX_DRAWS = 1000


@dataclass(frozen=True, slots=True)
class Bursts:
    """Durations are uniform in their ranges, heights log-normal, and token counts gamma-distributed."""

    burst_s: tuple[int, int]
    gap_s: tuple[int, int]
    height_sigma: float
    peak_requests_per_s: float
    prompt_tokens: int
    output_tokens: int
    duration_s: int = 3600

    def arrivals(self, seed: int) -> Arrivals:
        rng = np.random.default_rng(seed)
        rates = self._rates(rng)
        seconds = np.repeat(np.arange(self.duration_s), rng.poisson(rates))
        times = np.sort(seconds + rng.random(len(seconds)))
        means = self.prompt_tokens, self.output_tokens
        prompt, output = (np.ceil(rng.gamma(2, mean / 2, len(times))).astype(np.int64) for mean in means)
        return Arrivals(times, prompt, output, np.ones(len(times)), self.duration_s)

    def _rates(self, rng: np.random.Generator) -> Floats:
        """Return the request rate of each second, drawn until its peak is 10 to 20 times its mean."""
        for _ in range(MAX_DRAWS):
            rates = np.zeros(self.duration_s)
            start = int(rng.integers(self.gap_s[1]))
            while start < self.duration_s:
                end = start + int(rng.integers(*self.burst_s))
                rates[start:end] = rng.lognormal(0, self.height_sigma)
                start = end + int(rng.integers(*self.gap_s))
            rates += rates.mean() * BACKGROUND_SHARE / (1 - BACKGROUND_SHARE)
            if MIN_PEAK_TO_MEAN <= rates.max() / rates.mean() <= MAX_PEAK_TO_MEAN:
                return np.asarray(rates * self.peak_requests_per_s / rates.max())
        raise ValueError(f"{self} does not peak at {MIN_PEAK_TO_MEAN} to {MAX_PEAK_TO_MEAN} times its mean")
