"""Checks the chart on a real Kubernetes node, with the README's values, two routers and images from the Dockerfile.

By default it starts a node of its own, which needs root, `make tools` and .ci/install. --quick only installs the chart
there, gets an answer and uninstalls it, and builds no images.

With --context it uses that cluster instead, such as kind or minikube, in a namespace that it creates and deletes.
The cluster needs a default StorageClass, 2 CPUs and 12 GiB, and this checkout's images under --repository.
"""

import secrets
import sys
import time
import traceback
from argparse import Namespace
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.checkout import RELEASE, release_checkout
from bench.lib.report import benchmark_run
from tests.acceptance.kubernetes import built_images, faults, operations, real_model, scaling, state
from tests.acceptance.kubernetes.cluster import Bars, Cluster, Skipped, wait_for
from tests.acceptance.kubernetes.release import SUBSTITUTIONS, Release, Version
from tests.deploy.helm import CHART, ROOT, ToolError, find_tool
from tests.node import images, layout
from tests.node.control import NodeError, on_node
from tests.node.requirements import obstacle

# Neighbours with the same values share an installation.
CASES: dict[str, Callable[[Release], Bars]] = {
    "install": operations.install,
    "follow_ups": state.follow_ups,
    "state_restart": state.state_restart,
    "limits": state.limits,
    "cache_restart": state.cache_restart,
    "eviction": operations.eviction,
    "keys": operations.keys,
    "bad_rollouts": operations.bad_rollouts,
    "no_verifier": operations.no_verifier,
    "autoscalers": operations.autoscalers,
    "long_conversation": state.long_conversation,
    **{f"autoscale_{step_ms}": partial(scaling.autoscale, step_ms) for step_ms in scaling.WORK},
    "verifier_faults": faults.verifier_faults,
    "upgrade": faults.upgrade,
    "traces": real_model.traces,
    "guide": real_model.guide,
}
BUILT, BUILT_PREVIOUS = "localhost/paceline", "localhost/previous"


def _previous(repository: str) -> Version:
    return Version(release_checkout(RELEASE, (".",)) / CHART.relative_to(ROOT), repository)


def _start_node(arguments: Namespace, stack: ExitStack) -> tuple[Cluster, str, Version | None]:
    """Builds and downloads come first, because the node's network has no route out."""
    if reason := obstacle(layout.Layout()):
        raise NodeError(f"This machine cannot run the Kubernetes node: {reason}.")
    if {"traces", "guide"} & set(arguments.only):
        real_model.download()
    checkouts = {} if arguments.from_source else {BUILT: ROOT}
    if "upgrade" in arguments.only:
        checkouts[BUILT_PREVIOUS] = release_checkout(RELEASE, (".",))
    with built_images.exported(checkouts) as folder:
        node = stack.enter_context(on_node(6 if arguments.ipv6 else 4))
        if checkouts:
            node.load_images(folder)
    print("one node with kubelet and containerd; its bridge enforces no network policies")
    if arguments.from_source:
        print("stand-in for the services' images: this checkout and its environment, mounted")
    if checkouts:
        print("images from the Dockerfile, on Debian from debootstrap; their torch is this environment's, mounted")
    print("stand-ins for other images: this machine's Valkey and Prometheus, and Jaeger 1 behind a relay from OTLP")
    repository = images.REPOSITORY if arguments.from_source else BUILT
    previous = _previous(BUILT_PREVIOUS) if BUILT_PREVIOUS in checkouts else None
    return Cluster(layout.NAME, _new_namespace(), node), repository, previous


def _new_namespace() -> str:
    return f"paceline-check-{secrets.token_hex(3)}"


def _prepare(arguments: Namespace, stack: ExitStack) -> Release:
    if arguments.context:
        if missing := [name for name in ("kubectl", "helm") if not find_tool(name)]:
            raise ToolError(f"--context: needs {' and '.join(missing)} on the PATH")
        cluster, repository = Cluster(arguments.context, _new_namespace(), None), arguments.repository
        previous = arguments.previous_repository and _previous(arguments.previous_repository)
    else:
        cluster, repository, previous = _start_node(arguments, stack)
    print(f"Kubernetes {cluster.get('nodes')['items'][0]['status']['nodeInfo']['kubeletVersion']}")
    print(f"every case has the README's values, and {SUBSTITUTIONS}")
    cluster.kubectl("create", "namespace", cluster.namespace)
    stack.callback(cluster.kubectl, "delete", "namespace", cluster.namespace, "--wait=false")
    cluster.kubectl("label", "namespace", cluster.namespace, "pod-security.kubernetes.io/enforce=restricted")
    wait_for(lambda: cluster.get("serviceaccounts")["items"], "the namespace's ServiceAccount")
    return Release(cluster, repository, previous)


def _run_case(name: str, release: Release) -> bool:
    case, started = CASES[name], time.monotonic()
    print(f"\n{name}: {getattr(case, 'func', case).__doc__}", flush=True)
    try:
        bars = case(release)
    except Skipped as reason:
        print(f"skipped: {reason}")
        return True
    except (ToolError, TimeoutError) as error:
        traceback.print_exc()
        bars = {f"it runs to its end ({str(error).strip().splitlines()[-1]}):": False}
    if not (met := stats.bars({f"{name}: {description}": holds for description, holds in bars.items()})):
        with suppress(ToolError):
            print(release.cluster.diagnosis(), file=sys.stderr)
        release.remove()
    print(f"{time.monotonic() - started:.0f} s", flush=True)
    return met


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--only", nargs="+", choices=CASES, metavar="CASE", help=f"of {', '.join(CASES)}")
    options.add_argument("--from-source", action="store_true", help="mount the checkout instead of building its images")
    options.add_argument("--ipv6", action="store_true", help="give the node only IPv6")
    options.add_argument("--context", help="kubectl context of a cluster to use instead of the node")
    options.add_argument("--repository", default=BUILT, help="with --context, the images' (default: %(default)s)")
    options.add_argument("--previous-repository", help="with --context, that of the last release's images")
    try:
        with benchmark_run(options) as arguments, ExitStack() as stack:
            arguments.only = arguments.only or (["install"] if arguments.quick else list(CASES))
            arguments.from_source |= arguments.quick
            release = _prepare(arguments, stack)
            results = [_run_case(name, release) for name in arguments.only]
    except (NodeError, ToolError) as error:
        sys.exit(str(error))
    return 0 if all(results) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
