"""Notices misspelt environment variables.

An unknown one is no error: users define their own for ``${NAME}``, and Kubernetes defines several for each service.
"""

from collections.abc import Iterator, Mapping

from paceline.common.config.spelling import misspelt

_PREFIX = "PACELINE"
NAMES = (
    "ADDRESS",
    "API_KEY",
    "AUDIT",
    "AUDIT_ANCHORS",
    "BUDGET_NAMESPACE",
    "CLUSTER_TOKEN",
    "HOME",
    "KERNELS",
    "LOGIT_TOLERANCE",
    "MATMUL",
    "PEERS_HOST",
    "PREPARED_HOME",
    "QUICK_TIMING",
    "REDIS",
    "ROUTER_HOME",
    "SUPERVISOR_PID",
    "TLS",
    "TLS_DOMAIN",
    "TRACEBACK",
    "TRY_VLLM",
)


def misspelt_variables(environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each variable that resembles one of Paceline's which is not set."""
    for variable in environment:
        prefix, _, rest = variable.partition("_")
        if not misspelt(prefix, [_PREFIX]):
            continue
        name = misspelt(rest, NAMES)
        if name and f"{_PREFIX}_{name}" not in environment:
            yield f"{variable!r} is not one of Paceline's environment variables; did you mean {_PREFIX}_{name}?"
