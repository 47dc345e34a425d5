"""Runs the `serve` image with a model's name and an empty volume, in this machine's network."""

import re
import secrets
import shutil
import socket
import subprocess
import time
from pathlib import Path

import httpx
import psutil

from bench.lib.progress import log_elapsed
from tests.acceptance.images_test import checks
from tests.acceptance.images_test.build import Image
from tests.acceptance.images_test.sandbox import bubblewrap, hub_access
from tests.deploy.helm import ToolError
from tests.support.waiting import FOREVER_S, PATIENCE_S

LABEL = "one container"


def check_single_container(folder: Path, image: Image) -> checks.Bars:
    log_elapsed(f"starting {LABEL}")
    print(f"\n{LABEL}: {' '.join(image.entrypoint)} {checks.REAL_MODEL}")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    subprocess.run(["cp", "--archive", image.root / "models", folder], check=True)  # as Docker fills a new volume
    run, environment = _container(image, folder / "models")
    serve = [*run, *image.entrypoint, checks.REAL_MODEL, "--port=0", "--grpc-port=0"]

    def finish(command: list[str]) -> subprocess.CompletedProcess[str]:
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False)

    refusal = finish(serve)
    sdk_import = finish([*run, "python", "-c", "import paceline_client"])
    bars = {
        "it refuses to start without an API key:": refusal.returncode != 0 and "--api-key" in refusal.stderr,
        "the wheel's SDK can be imported alone:": sdk_import.returncode == 0,
    }
    api_key, log = secrets.token_hex(), folder / "log"
    environment["VLLM_API_KEY"] = api_key
    with log.open("wb") as output, subprocess.Popen(serve, env=environment, stdout=output, stderr=output) as process:
        try:
            bars |= _check_running(process, log, api_key)
        finally:
            process.kill()
    return checks.labelled(LABEL, bars)


def _container(image: Image, volume: Path) -> tuple[list[str], dict[str, str]]:
    """Return the equivalent of `docker run --read-only --cap-drop ALL`, and its environment."""
    user, group = image.user.split(":")
    hub_mounts, hub_environment = hub_access()
    command = [
        *bubblewrap(image, socket.gethostname(), Path("/etc")),
        *hub_mounts,
        *("--bind", str(volume), "/models", "--perms", "1777", "--tmpfs", "/tmp", "--remount-ro", "/"),
        *("setpriv", f"--reuid={user}", f"--regid={group}", "--clear-groups"),
        *("--bounding-set=-all", "--inh-caps=-all", "--pdeathsig=KILL"),
    ]
    return command, {**image.environment, **hub_environment}


def _check_running(process: subprocess.Popen[bytes], log: Path, api_key: str) -> checks.Bars:
    http_port, grpc_port = _ports_when_ready(process, log)
    bars = checks.check_automatic_draft(f"127.0.0.1:{grpc_port}", api_key)
    with httpx.Client(base_url=f"http://127.0.0.1:{http_port}", timeout=PATIENCE_S, trust_env=False) as http:
        chat = {"messages": checks.CHAT, "temperature": 0, "max_tokens": checks.MAX_TOKENS}
        answer = http.post("/v1/chat/completions", json=chat, headers={"authorization": f"Bearer {api_key}"})
        bars["HTTP gets the answer:"] = "Paris" in answer.text
    (main,) = psutil.Process(process.pid).children()  # bubblewrap forwards no signals
    bars["it has loaded the image's native kernels:"] = bool(checks.loaded_kernels(main.children(recursive=True)))
    main.terminate()
    bars["SIGTERM stops it with exit code 0:"] = process.wait(PATIENCE_S) == 0
    bars["it logged no traceback:"] = "Traceback" not in log.read_text()
    return bars


def _ports_when_ready(process: subprocess.Popen[bytes], log: Path) -> tuple[str, ...]:
    deadline = time.monotonic() + FOREVER_S
    while not (ready := re.search(r"paceline ready http=\S+:(\d+) grpc=\S+:(\d+) ", log.read_text())):
        if process.poll() is not None or time.monotonic() > deadline:
            raise ToolError(f"The container did not get ready:\n{log.read_text()}")
        time.sleep(1)
    return ready.groups()
