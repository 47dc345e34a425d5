"""A decision in one short line, for ``paceline serve`` and ``paceline status``. Logs and events add its evidence."""

from datetime import datetime

from paceline.autoscaler.planning.decision import POOL_NAMES, Decision, Reason, count_workers

# These holds are renewed in every interval, so their end says nothing.
_OPEN_ENDED = {Reason.BUDGET, Reason.CONFLICT, Reason.API_ERROR}


def summarise(decision: Decision, unix_time: float) -> str:
    """``unix_time`` is when the decision was made."""
    if decision.change is not None:
        side, size = decision.change
        verb = "would scale" if decision.reason is Reason.DRY_RUN else "scaling"
        action = f"{verb} {POOL_NAMES[side]} from {decision.sizes[side]} to {size}"
    else:
        action = f"keeping {count_workers(decision.sizes) or 'the pools'}"
    if decision.hold_s and decision.reason not in _OPEN_ENDED:
        action += f" until {datetime.fromtimestamp(unix_time + decision.hold_s).astimezone():%H:%M:%S %Z}"
    return f"{action} ({decision.reason}): {decision.message}"
