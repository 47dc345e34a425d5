"""What the run does with the cluster. Each check prints what it saw and returns its bars."""

import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import httpx
import psutil
import redis
from kubernetes.utils import parse_quantity
from paceline.engine.loader.resolver import DEMO_MODEL_ID
from paceline.telemetry import names
from paceline_client import Client, Generation, Speculation

from tests.acceptance.images_test.build import SERVICES, Image
from tests.acceptance.images_test.cluster import Cluster
from tests.acceptance.images_test.container_pod import ContainerPod
from tests.acceptance.images_test.jaeger import QUERY_PORT
from tests.waiting import PATIENCE_S, until_blocking

Bars = dict[str, bool]
REAL_MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"  # its automatic draft is the demo model
CHAT = [{"role": "user", "content": "What is the capital of France? Say a little about it."}]
# Routers and verifiers use Redis only for prompts that fill a cache block.
LONG_CHAT = [{"role": "user", "content": "Continue: " + " ".join(map(str, range(200)))}]
MAX_TOKENS = 48
MAX_ATTEMPTS = 10
TRACE_POLL_S = 3.0


def labelled(label: str, bars: Bars) -> Bars:
    return {f"{label}: {name}": met for name, met in bars.items()}


def check_automatic_draft(address: str, api_key: str) -> Bars:
    """Send requests that say nothing about speculation. They differ, or lookups would repeat the first answer."""
    with Client(address, api_key=api_key) as client:
        until_blocking(lambda: client.models()[0].drafts, "the router to find the draft worker")
        for attempt in range(MAX_ATTEMPTS):
            response = client.generate(messages=CHAT, temperature=0.7, seed=attempt, max_tokens=MAX_TOKENS)
            authors = Counter(token.proposer_model_id or token.verifier_model_id for token in response.tokens)
            print(f"SDK: {response.text!r}")
            print("tokens: " + ", ".join(f"{count} by {model}" for model, count in authors.items()))
            if has_drafts := any(DEMO_MODEL_ID in model for model in authors):
                break
    return {"the answer has accepted tokens from a draft model:": has_drafts}


def generate(cluster: Cluster, api_key: str, drafter: str = "dspark") -> Generation:
    """Repeat a request until a draft is accepted: on a busy machine, drafts can miss the default deadline."""
    with Client(f"{cluster.pod('router').address}:9000", api_key=api_key) as client:
        until_blocking(lambda: client.models()[0].drafts, "the router to find the draft worker")
        speculation = Speculation("fixed", 4, drafter=drafter)
        for _ in range(MAX_ATTEMPTS):
            response = client.generate(messages=CHAT, temperature=0, max_tokens=MAX_TOKENS, speculation=speculation)
            print(f"SDK: {response.text!r}")
            if response.speculation.accepted_tokens:
                break
    return response


def check_answers(cluster: Cluster, api_key: str, response: Generation) -> Bars:
    completion = httpx.post(
        f"http://{cluster.pod('router').address}:8000/v1/chat/completions",
        json={"model": DEMO_MODEL_ID, "messages": CHAT, "temperature": 0, "max_tokens": MAX_TOKENS},
        headers={"authorization": f"Bearer {api_key}"},
        timeout=PATIENCE_S,
        trust_env=False,
    )
    text = completion.raise_for_status().json()["choices"][0]["message"]["content"]
    return {
        "the SDK gets the answer:": "Paris" in response.text,
        "the draft worker wrote part of it:": response.speculation.accepted_tokens > 0,
        "HTTP returns the same text:": text == response.text,
    }


def check_trace(cluster: Cluster, api_key: str, response: Generation) -> Bars:
    url = f"http://{cluster.pod('jaeger').address}:{QUERY_PORT}"
    command = [
        sys.executable,
        "-m",
        "paceline.cli.main",
        "trace",
        response.started.request_id,
        f"--jaeger={url}",
        f"--http=http://{cluster.pod('router').address}:8000",
        f"--api-key={api_key}",
        "--json",
    ]
    streamed = [(token.index, None, token.proposer_model_id or token.verifier_model_id) for token in response.tokens]
    traced, missing = [], {names.GENERATE, names.PREFILL, names.DECODE}
    for _ in range(MAX_ATTEMPTS):  # the router exports its spans in batches
        time.sleep(TRACE_POLL_S)
        with suppress(subprocess.CalledProcessError):
            trace = json.loads(subprocess.check_output(command, env=os.environ | {"no_proxy": "*"}, timeout=PATIENCE_S))
            traced = [(token["index"], token["id"], token["model"]) for token in trace["tokens"]]
        operations = httpx.get(f"{url}/api/services/paceline-router/operations", timeout=PATIENCE_S, trust_env=False)
        missing -= set(operations.json()["data"] or ())
        if traced == streamed and not missing:
            break
    authors = Counter(model for _, _, model in traced)
    print(f"Jaeger: of {len(streamed)} tokens, " + ", ".join(f"{count} by {model}" for model, count in authors.items()))
    return {
        "Jaeger names each token's model, as it was streamed:": traced == streamed and all(authors),
        "Jaeger has spans for the request, its prefill and its decoding:": not missing,
    }


def check_redis(cluster: Cluster, api_key: str) -> Bars:
    password = cluster.shell("kubectl get secret paceline -o 'jsonpath={.data.redis-password}' | base64 --decode")
    with (
        Client(f"{cluster.pod('router').address}:9000", api_key=api_key) as sdk,
        redis.Redis(cluster.pod("redis").address, password=password, socket_timeout=PATIENCE_S) as client,
    ):
        for _ in range(MAX_ATTEMPTS):  # on a busy machine, a call can exceed its time budget and lose its connection
            sdk.generate(messages=LONG_CHAT, temperature=0, max_tokens=MAX_TOKENS)
            peers = {connection["addr"].partition(":")[0] for connection in client.client_list()}
            connected = tuple(service for service in SERVICES if cluster.pod(service).address in peers)
            if connected == SERVICES:
                break
        num_keys = client.dbsize()
        print(f"Valkey {client.info()['valkey_version']}: {num_keys} keys; clients: {', '.join(connected)}")
    return {"all three services are connected to Redis, which holds data:": connected == SERVICES and num_keys > 0}


def loaded_kernels(processes: Sequence[psutil.Process]) -> set[str]:
    kernels = set()
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            kernels |= set(re.findall(r"kernels/built/(\w+)", " ".join(area.path for area in process.memory_maps())))
    return kernels


def check_container(service: str, pod: ContainerPod, image: Image) -> Bars:
    main = pod.processes[0]
    user = f"{main.uids().effective}:{main.gids().effective}"
    read_only = bool(os.statvfs(f"/proc/{main.pid}/root").f_flag & os.ST_RDONLY)
    no_capabilities = bool(re.search(r"CapEff:\s0+\n", Path(f"/proc/{main.pid}/status").read_text()))
    kernels = loaded_kernels(pod.processes)
    print(
        f"{service}: user {user}",
        *(f"kernels {name}" for name in kernels),
        sep=", ",
    )
    probes = [pod.container[f"{kind}Probe"] for kind in ("startup", "liveness", "readiness")]
    bars = {
        f"{service} runs as its image's user, unprivileged and read-only:": user == image.user
        and read_only
        and no_capabilities,
        f"{service} passes its three probes:": all(map(pod.probe, probes)),
    }
    if service != "router":
        bars[f"{service} has loaded the image's native kernels:"] = bool(kernels)
    return bars | check_memory(service, pod)


def check_memory(service: str, pod: ContainerPod) -> Bars:
    memory_bytes = 0
    for process in pod.processes:
        with suppress(psutil.NoSuchProcess):
            memory_bytes += process.memory_full_info().pss
    limit = pod.container["resources"]["limits"]["memory"]
    print(f"{service}: {memory_bytes / 2**30:.2f} GiB of {limit}")
    return {f"{service} fits its memory limit:": 0 < memory_bytes < parse_quantity(limit)}


def check_stop(cluster: Cluster, services: Sequence[str] = SERVICES) -> Bars:
    """Uninstall. The kubelet runs the preStop hooks, sends SIGTERM, and kills what outlasts its grace period."""
    started = time.monotonic()
    cluster.shell("helm uninstall paceline")
    pods = {service: cluster.pod(service) for service in services}
    codes = {service: pod.process and pod.process.wait(PATIENCE_S) for service, pod in pods.items()}
    print(f"helm uninstall: stopped in {time.monotonic() - started:.0f} s, with exit codes {codes}")
    cluster.shell("kubectl delete pods,persistentvolumeclaims --all")  # waits, so that the names are free again
    return {
        "SIGTERM stops every service with exit code 0:": set(codes.values()) == {0},
        "no service logged a traceback:": not any("Traceback" in pod.log for pod in pods.values()),
    }
