"""``python -m paceline.registry.rollout`` waits for the workers' rollout. New routers run it before starting.

Routers hold the client streams, so they are replaced last: the old routers first migrate sessions from old workers to
new ones, unnoticed by clients.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import click

from paceline.registry.kube import Kube, KubeError, Object, connected
from paceline.runtime import command
from paceline.runtime.arguments import Command

POLL_S = 1.0


def rolling(deployment: Object) -> bool:
    """Return whether pods of an older template remain. Availability is no guide, since it counts old pods."""
    status = deployment.get("status", {})
    unseen = status.get("observedGeneration", 0) < deployment["metadata"]["generation"]
    return bool(unseen or status.get("updatedReplicas", 0) < status.get("replicas", 0))


async def rolled_out(kube: Kube, selector: str) -> None:
    """Wait until no Deployment that matches the selector is rolling out. Raises KubeError."""
    reported: list[str] = []
    while True:
        deployments = await kube.call("GET", "deployments", labelSelector=selector)
        names = [item["metadata"]["name"] for item in deployments["items"] if rolling(item)]
        if not names:
            return
        if names != reported:
            command.log_line("rollout", f"waiting for {', '.join(reported := names)}")
        await asyncio.sleep(POLL_S)


async def wait(selector: str, timeout_s: float) -> None:
    """Wait for the rollout, but never fail: a router that starts early is better than none."""
    try:
        async with asyncio.timeout(timeout_s), connected() as kube:
            await rolled_out(kube, selector)
    except (KubeError, TimeoutError) as error:
        command.log_line("rollout", f"{str(error) or f'not complete after {timeout_s:g} s'}; continuing")


@click.command("python -m paceline.registry.rollout", cls=Command)
@click.option("--selector", required=True, help="Label selector of the workers' Deployments.")
@click.option("--timeout", default=600.0, metavar="SECONDS", help="Stop waiting after this long.")
def cli(selector: str, timeout: float) -> None:
    """Wait until the workers are rolled out."""
    asyncio.run(wait(selector, timeout))


def main(arguments: Sequence[str] | None = None) -> None:
    cli.run(arguments)


if __name__ == "__main__":
    main()
