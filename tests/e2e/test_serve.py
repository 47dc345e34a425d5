"""vLLM's serving options on a real cluster."""

import httpx
import psutil
import pytest
from paceline_client import AsyncClient

from tests.e2e.programs import up
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.e2e

HOST = "127.0.0.2"  # distinct from the workers' address, without opening a port to the network
KEYS = ("first-secret", "second-secret")


async def test_the_host_keys_names_and_context_length(tmp_path):
    options = ("--host", HOST, "--api-key", *KEYS, "--served-model-name", "main", "v1.5", "--max-model-len", "1K")
    async with (
        up(tmp_path / "up", "fake:eos=0", *options, "--measure", "--set", "verifier.admin_port=0") as cluster,
        httpx.AsyncClient(base_url=cluster.http, timeout=PATIENCE_S, trust_env=False) as http,
        AsyncClient(cluster.grpc, api_key=KEYS[1]) as client,
    ):
        assert (await http.get("/v1/models")).status_code == 401
        cards = (await http.get("/v1/models", headers={"x-api-key": KEYS[0]})).json()["data"]
        assert [(card["id"], card["max_model_len"]) for card in cards] == [("main", 1024), ("v1.5", 1024)]
        assert (await client.generate("a", model="v1.5", max_tokens=2)).started.model == "main"
        await until(lambda: "speculation " in cluster.stderr_tail(), "the measurement", cluster.stderr_tail)
        assert "on sample prompts" in cluster.stderr_tail()

        processes = cluster.descendants()
        sockets = [
            one for process in processes for one in process.net_connections() if one.status == psutil.CONN_LISTEN
        ]
        addresses = {f"{one.laddr.ip.removeprefix('::ffff:')}:{one.laddr.port}" for one in sockets}
        public = {address for address in addresses if not address.startswith(("127.0.0.1:", "::1:"))}
        assert public == {cluster.grpc, cluster.http.removeprefix("http://")}
        texts = [path.read_text() for path in (cluster.stderr_path, *cluster.logs.iterdir()) if path.is_file()]
        texts += [" ".join(process.cmdline()) for process in processes]
        assert not any(key in text for key in KEYS for text in texts)
