"""Runs the guide's commands for a fleet in order, with free ports and the fake model, and traced through ``OTEL_*``."""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from paceline.common.runtime.programs.process import READY_PREFIX
from paceline.telemetry import names

from bench.lib.otlp_collector import ThreadedCollector
from bench.lib.ports import free_port
from tests.support.waiting import PATIENCE_S, until_blocking
from tests.unit.documentation.pages import ROOT, blocks

pytestmark = pytest.mark.fleet

PORT = re.compile(r"\b(?:8000|8443|900[012]|9443)\b")


def guide_blocks():
    found = blocks(ROOT / "docs/guides/operate.md", "sh", section="Several machines")
    ports = {port: str(free_port()) for port in set(PORT.findall("".join(found)))}
    return [PORT.sub(lambda port: ports[port[0]], block).replace("MODEL=demo", "MODEL=fake:") for block in found]


class Shells:
    """Runs each script in a new shell that starts with the guide's variables."""

    def __init__(self, folder, variables, environment):
        self._folder, self._variables, self._services = folder, variables, []
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._environment = os.environ | environment | {"PATH": path, "no_proxy": "*"}

    def _open(self, script, output):
        command = ["sh", "-euc", self._variables + script]
        return subprocess.Popen(command, cwd=self._folder, env=self._environment, stdout=output, stderr=output)

    def run(self, script):
        with (log := self._folder / "command.log").open("w") as output:
            code = self._open(script, output).wait(PATIENCE_S)
        assert code == 0, (script, log.read_text())
        return log.read_text()

    def start(self, line):
        with (log := self._folder / f"service-{len(self._services)}.log").open("w") as output:
            self._services.append(service := self._open(f"exec {line}", output))
        until_blocking(lambda: READY_PREFIX in log.read_text() or service.poll() is not None, line)
        assert service.poll() is None, (line, log.read_text())

    def close(self):
        for service in self._services:
            service.terminate()
        for service in self._services:
            service.wait(PATIENCE_S)


def test_the_guides_commands_start_a_fleet_that_serves_and_traces(tmp_path):
    variables, *steps = guide_blocks()
    output = ""
    with ThreadedCollector() as collector:
        environment = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.endpoint, "OTEL_RESOURCE_ATTRIBUTES": "zone=a"}
        with contextlib.closing(Shells(tmp_path, variables, environment)) as shells:
            for step in steps:
                if step.startswith("python -m"):
                    for line in step.replace("\\\n", " ").splitlines():
                        shells.start(line)
                else:
                    output += shells.run(step)
    assert "1 verifiers, 1 draft workers up" in output
    assert '"object"' in output
    assert "it is safe to stop" in output
    traced = {span.resource[names.SERVICE_NAME] for span in collector.spans if span.resource["zone"] == "a"}
    assert traced == {"paceline-router"}  # workers record spans only at the level `step`
