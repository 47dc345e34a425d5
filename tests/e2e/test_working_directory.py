"""``paceline up`` in a folder of the user's own Python files."""

import sys

import pytest
from paceline_client import AsyncClient

from tests.e2e.programs import up

pytestmark = pytest.mark.e2e


async def test_no_process_imports_from_the_working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # Ray's workers extend their path late, so only modules that they import late show it.
    for name in {*sys.stdlib_module_names, "h2", "tokenizers", "jinja2", "paceline"}:
        (tmp_path / f"{name}.py").write_text("open(__file__ + '.ran', 'w').close()")
    (tmp_path / "keys.yaml").write_text("example-key: acme")
    options = ("--model=fake:eos=0", "--cache=none", "--set=router.api_keys_file=keys.yaml")
    async with up(tmp_path / "stderr", *options) as cluster, AsyncClient(cluster.grpc, api_key="example-key") as client:
        response = await client.generate(messages=[{"role": "user", "content": "Hello"}], max_tokens=4)
    assert len(response.token_ids) == 4
    assert list(tmp_path.glob("*.ran")) == []
