import subprocess
import sys

import pytest
from paceline.common.runtime.rpc.trust import VARIABLE
from paceline.common.types.errors import InvalidRequest
from paceline.vllm_adapter.plugin.options import parse_options

DRAFTS = {"drafts": ["127.0.0.1:7000"]}


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (None, "drafts: expected a value"),
        ({"drafts": "127.0.0.1:7000"}, "drafts: expected a list"),
        *(({"drafts": bad}, "host:port") for bad in ([], ["pool"], ["pool:0"], ["pool:65536"], ["a..b:1"], ["::1:80"])),
        (DRAFTS | {"deadline": 5}, r"deadline: expected a known field.*deadline_ms"),
        (DRAFTS | {"deadline_ms": 0}, "deadline_ms: expected more than 0"),
        (DRAFTS | {"cluster_token_file": "/no/such/file"}, "cluster_token_file: expected a readable file"),
        ({"drafts": ["pool.invalid:7000"]}, "cluster_token_file: .* not on loopback.*tls and insecure"),
    ],
)
def test_bad_options_are_refused_by_name(values, message, monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)
    with pytest.raises(InvalidRequest, match=message):
        parse_options(values).load_trust()


def test_names_and_ipv6_addresses_are_accepted():
    parse_options({"drafts": ["drafts.team-1.invalid.:7000", "[::1]:7000"], "insecure": True}).load_trust()


def test_the_entry_point_imports_nothing_heavy():
    code = "import sys, paceline.vllm_adapter.registration; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert not {"grpc", "torch", "pydantic", "vllm"}.intersection(modules)
