"""Keeps steps short for a tenant at light load while another tenant has many rows to compute.

Rows with a grammar or log probabilities cost far more than the step curve says, so the limit follows measured times.
Heavy tenants share it in queue order, which preserves the weights by which routers admitted them.
"""

from collections.abc import Mapping

from paceline.speculation.cost import CostCurve

MAX_LIGHT_ROWS = 8
MIN_HEAVY_ROWS = 16  # that heavy tenants get in any step; a tenant that needs no more is not heavy
MAX_SLOWDOWN = 2.0  # of the light tenants' own step; at least half of the time thus goes to the others' rows
MIN_STEP_LIMIT_S = 0.015  # shorter steps would mostly be host work
MAX_GROWTH = 1.25  # per step


def find_light_tenants(rows_by_tenant: Mapping[str, int]) -> set[str]:
    """Return the tenants that need few rows, but only while another tenant needs many."""
    if not _has_heavy_tenant(rows_by_tenant):
        return set()
    return {tenant for tenant, rows in rows_by_tenant.items() if rows <= MAX_LIGHT_ROWS}


def _has_heavy_tenant(rows_by_tenant: Mapping[str, int]) -> bool:
    return max(rows_by_tenant.values(), default=0) > MIN_HEAVY_ROWS


class StepShare:
    """``max_itl_s`` replaces the limit on a step's duration unless it is 0."""

    def __init__(self, curve: CostCurve, max_itl_s: float = 0.0) -> None:
        self.light_tenants: set[str] = set()
        self._curve = curve
        self._max_itl_s = max_itl_s
        self._light_rows = 0
        self._heavy_rows = float(MIN_HEAVY_ROWS)

    def token_budget(self, rows_by_tenant: Mapping[str, int], max_tokens: int) -> int:
        """Return the next step's budget, given the tokens that each active tenant has yet to compute."""
        self.light_tenants = find_light_tenants(rows_by_tenant)
        self._light_rows = sum(rows_by_tenant[tenant] for tenant in self.light_tenants)
        if not _has_heavy_tenant(rows_by_tenant):
            self._heavy_rows = MIN_HEAVY_ROWS  # the next heavy request may be of a costlier kind
        return min(max_tokens, self._light_rows + int(self._heavy_rows)) if self.light_tenants else max_tokens

    def observe(self, num_rows: int, elapsed_s: float) -> None:
        """Record a step's time from planning to its result."""
        if not self.light_tenants:
            return
        limit_s = self._max_itl_s or max(MIN_STEP_LIMIT_S, MAX_SLOWDOWN * self._curve.seconds(self._light_rows))
        affordable = (num_rows - self._light_rows) * limit_s / max(elapsed_s, limit_s / MAX_SLOWDOWN)
        self._heavy_rows = max(MIN_HEAVY_ROWS, min(affordable, MAX_GROWTH * self._heavy_rows))
