"""A router whose replica cannot start says why."""

import os
import signal

import pytest
from paceline.local.cluster import ClusterSpec, LocalCluster

from tests.support.waiting import until

pytestmark = pytest.mark.e2e


async def test_the_log_has_the_constructors_exception(tmp_path):
    keys = tmp_path / "keys.yaml"
    keys.write_text("pk-live-1234: acme\n")
    spec = ClusterSpec(model="fake", drafts=0, log_dir=tmp_path, settings=(f"router.api_keys_file={keys}",))
    async with LocalCluster(spec) as cluster:
        os.kill(cluster.processes["router"].replicas[0], signal.SIGSTOP)  # or it would report the file itself
        keys.unlink()
        os.kill(cluster.processes["router"].replicas[0], signal.SIGKILL)
        log = (tmp_path / "router.log").read_text
        await until(lambda: "api_keys_file: expected" in log().partition("failed to start")[2], "the cause", log)
