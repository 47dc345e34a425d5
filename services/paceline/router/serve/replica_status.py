"""What a router's host process knows about its replicas. It imports none of their code, and so starts sooner."""

from dataclasses import dataclass

ABORT_GRACE_S = 2.0  # time to send errors to the requests that are aborted at the end of a drain
# A replica waits this long for a verifier, then listens anyway to report the problem. Until then, clients are better
# served by the other replicas on its ports, because a connection and all its retries stay with one replica.
CONNECT_WAIT_S = 3.0
# A draining replica keeps an idle HTTP connection this long after its last response. httpx, and so OpenAI's and
# Anthropic's SDKs, and Node.js reuse one for at most 5 s, and therefore never meet the close.
LINGER_S = 6.5
LAST_LINGER_S = 0.4  # if no router takes over, only requests that are sent back to back are awaited


@dataclass(frozen=True, slots=True)
class ReplicaStatus:
    pid: int
    unready_reason: str  # empty once it has a verifier
    model_id: str
    warnings: tuple[str, ...] = ()  # about the served models
