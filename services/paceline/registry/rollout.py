"""``python -m paceline.registry.rollout``: wait until workers are rolled out. New routers do, before they start.

Whoever sits in the streams should outlive the workers: old routers move sessions from old workers to new ones, which
no client notices, and only then are replaced themselves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from paceline.registry.kube import Kube, KubeError, Object, connected
from paceline.runtime import command

POLL_S = 1.0


def rolling(deployment: Object) -> bool:
    """Whether pods of an older template are left. That enough pods are available says nothing: they may be these."""
    status = deployment.get("status", {})
    unseen = status.get("observedGeneration", 0) < deployment["metadata"]["generation"]
    return bool(unseen or status.get("updatedReplicas", 0) < status.get("replicas", 0))


async def rolled_out(kube: Kube, selector: str) -> None:
    """Returns when no Deployment that the selector finds is rolling. Raises KubeError."""
    told: list[str] = []
    while True:
        found = await kube.call("GET", "deployments", labelSelector=selector)
        names = [each["metadata"]["name"] for each in found["items"] if rolling(each)]
        if not names:
            return
        if names != told:
            command.tell("rollout", f"waiting for {', '.join(told := names)}")
        await asyncio.sleep(POLL_S)


async def wait(selector: str, timeout_s: float) -> None:
    """Never fails: a router that starts too early is better than none."""
    try:
        async with asyncio.timeout(timeout_s), connected() as kube:
            await rolled_out(kube, selector)
    except (KubeError, TimeoutError) as error:
        command.tell("rollout", f"{str(error) or f'not complete after {timeout_s:g} s'}; going on")


def parser() -> command.Parser:
    """Of its command line."""
    made = command.Parser(prog="python -m paceline.registry.rollout", description="Wait until workers are rolled out.")
    made.add_argument("--selector", required=True, help="labels of their Deployments")
    made.add_argument("--timeout", type=float, default=600.0, metavar="SECONDS", help="go on after so long")
    return made


def main(arguments: Sequence[str] | None = None) -> None:
    options = parser().parse_args(arguments)
    asyncio.run(wait(options.selector, options.timeout))


if __name__ == "__main__":
    main()
