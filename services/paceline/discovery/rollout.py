"""``python -m paceline.registry.rollout`` waits for the workers' rollout. New routers run it before starting.

Routers hold the client streams, so they are replaced last: the old routers first migrate sessions from old workers to
new ones, unnoticed by clients. Only the first routers of a new revision wait, and only while older ones are serving. A
router that replaces an evicted one, or adds capacity, starts at once.
"""

import asyncio
import socket
from collections.abc import Iterable, Sequence

import click

from paceline.common.runtime.programs import command, process
from paceline.common.runtime.programs.arguments import Command
from paceline.discovery.kube import Kube, KubeError, Object, connected

POLL_S = 1.0
_SUFFIX_CHARS = 5  # that Kubernetes appends to a generated name


def rolling(deployment: Object) -> bool:
    """Return whether pods of an older template are being replaced. Availability is no guide: it counts old pods."""
    status = deployment.get("status", {})
    if status.get("observedGeneration", 0) < deployment["metadata"]["generation"]:
        return True
    stuck = any(condition.get("reason") == "ProgressDeadlineExceeded" for condition in status.get("conditions") or ())
    return not stuck and bool(status.get("updatedReplicas", 0) < status.get("replicas", 0))


def replaces_serving_routers(pod: str, slices: Iterable[Object]) -> bool:
    """Return whether routers are ready, but none of this pod's revision.

    Pods of one ReplicaSet, or of one RayCluster's group, have the same name up to a random suffix.
    """
    ready = {
        endpoint.get("targetRef", {}).get("name", "")[:-_SUFFIX_CHARS]
        for item in slices
        for endpoint in item.get("endpoints") or ()
        if endpoint.get("conditions", {}).get("ready") is not False
    }
    return bool(ready) and pod[:-_SUFFIX_CHARS] not in ready


async def rolled_out(kube: Kube, selector: str, routers: str, pod: str) -> None:
    """Wait until no Deployment that matches the selector is rolling out. Raises KubeError.

    With ``routers``, wait only while ready routers of an older revision are serving in this pod's place.
    """
    reported: list[str] = []
    while True:
        deployments = await kube.call("GET", "deployments", labelSelector=selector)
        names = [item["metadata"]["name"] for item in deployments["items"] if rolling(item)]
        if not names:
            return
        if routers:
            slices = await kube.call("GET", "endpointslices", labelSelector=routers)
            if not replaces_serving_routers(pod, slices["items"]):
                command.log_line("rollout", f"not waiting for {', '.join(names)}: this router is needed now")
                return
        if names != reported:
            command.log_line("rollout", f"waiting for {', '.join(reported := names)}")
        await asyncio.sleep(POLL_S)


async def wait(selector: str, timeout_s: float, routers: str = "", pod: str = "") -> None:
    """Wait for the rollout, but never fail: a router that starts early is better than none."""
    try:
        async with asyncio.timeout(timeout_s), connected() as kube:
            await rolled_out(kube, selector, routers, pod)
    except (KubeError, TimeoutError) as error:
        command.log_line("rollout", f"{str(error) or f'not complete after {timeout_s:g} s'}; continuing")


@click.command("python -m paceline.registry.rollout", cls=Command)
@click.option("--selector", required=True, help="Label selector of the workers' Deployments.")
@click.option("--timeout", default=600.0, metavar="SECONDS", help="Stop waiting after this long.")
@click.option("--routers", default="", help="Label selector of the routers' Service. Wait only while older ones serve.")
@click.option("--pod", default=socket.gethostname, help="Name of this router's pod. Defaults to the host name.")
def cli(selector: str, timeout: float, routers: str, pod: str) -> None:
    """Wait until the workers are rolled out."""
    asyncio.run(wait(selector, timeout, routers, pod))


def main(arguments: Sequence[str] | None = None) -> None:
    process.exit_on_sigterm_as_pid_1()
    cli.run(arguments)


if __name__ == "__main__":
    main()
