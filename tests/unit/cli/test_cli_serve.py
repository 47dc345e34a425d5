"""``paceline serve``: command lines written for ``vllm serve``, and the configurations that they lead to."""

import re
import shlex
from contextlib import closing
from dataclasses import replace

import pytest
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.cli.serving import public_api
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader import resolver
from paceline.local.memory import plan_memory
from paceline.local.spec import ClusterSpec, Configurations

from tests.unit.local.gpu_kit import spec_of, write_qwen3


def test_lists_underscores_and_a_positional_model():
    spec = spec_of("--port=81 a/b --api-key k1 k2 --served_model_name x y.z --api-key=-k --dtype half -- -tp 2")
    assert (spec.model, spec.http_port, spec.dtype, spec.engine_args) == ("a/b", 81, "float16", ("-tp", "2"))
    assert spec.api_keys == ("k1", "k2", "-k")
    assert "k1" not in repr(spec)
    configs = Configurations(spec)
    assert (configs.verifier.engine.model_id, configs.router.model_aliases) == ("x", {"y.z": "x"})


@pytest.mark.parametrize(
    ("text", "tokens"), [("4096", 4096), ("32k", 32000), ("32K", 32768), ("25.6k", 25600), ("-1", None), ("Auto", None)]
)
def test_the_context_length_reaches_either_engine(text, tokens):
    spec = spec_of(f"a/b --max-model-len {text}")
    assert Configurations(spec).verifier.engine.context_length == tokens
    assert Configurations(replace(spec, engine="vllm")).verifier.engine.vllm.args == (
        f"--max-model-len={tokens or -1}",
    )


def test_the_native_engine_holds_the_whole_context_or_refuses(tmp_path):
    model = write_qwen3(tmp_path, "0.6B")

    def plan(tokens, gib):
        return plan_memory(ClusterSpec(model=model, max_model_len=tokens), {model: resolver.locate(model)}, gib << 30)

    assert plan(131072, 64)["verifier"]["engine.kv_max_bytes"] >= 131072 * (112 << 10)
    with pytest.raises(InvalidRequest, match="use --max-model-len 16384"):
        plan(32768, 8)
    plan(16384, 8)


def test_only_the_public_api_gets_the_host():
    configs = Configurations(spec_of("fake --host [::]"))
    assert configs.router.http_host == configs.router.grpc_host == "::"
    for worker in (configs.verifier, configs.draft):
        assert worker.host == worker.admin_host == "127.0.0.1"


@pytest.mark.parametrize(
    ("line", "keys"), [("", ("variable",)), ("--api-key flag", ("flag",)), ("--set router.api_keys_file=keys", ())]
)
def test_vllms_variable_is_the_default_key(monkeypatch, line, keys):
    monkeypatch.setenv("VLLM_API_KEY", "variable")
    assert public_api.with_key_from_environment(spec_of(line), print).api_keys == keys


def test_a_second_cluster_needs_no_grpc_port():
    with closing(Reservation("port", "127.0.0.1", 0)) as taken:
        spec = ClusterSpec(grpc_port=taken.port)
        assert public_api.with_free_grpc_port(spec).grpc_port == 0
    assert public_api.with_free_grpc_port(replace(spec, http_port=taken.port)).grpc_port == 0


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("/no/model --host 0.0.0.0", "not on loopback.* --api-key KEY"),
        ("/no/model --host a..b --api-key secret", "--host: expected an address of this machine"),
        ("/no/model --api-key ''", "an empty key"),
        ("/no/model --api-key 'my secret'", "without spaces"),
        ("/no/model --api-key --demo", "requires an argument"),
        ("/no/model --api-key secret --set router.api_keys_file=keys", "add the key to that file"),
        ("/no/model --api-key=a secret", "Expected one model"),
        ("/no/model --model other", "Expected one model"),
        ("--api-key secret /no/model", "Put MODEL first"),
        ("--host 0.0.0.0 --api-key secret/model", "an unset shell variable"),
        ("--api-key secret/model --set router.grpc_host=0.0.0.0", "an unset shell variable"),
        ("/no/model --served-model-name ''", "printable characters"),
        ("/no/model --max-model-len 1.5K", "a number of tokens"),
        ("/no/model --max-model-len 0", "at least 16"),
        ("/no/model -tp 2", "MODEL -- -tp"),
        ("/no/model --gpu_memory_utilization=0.9", "MODEL -- --gpu-memory-utilization"),
        ("/no/model --tool-call-parser hermes", "router.tool_format"),
        ("/no/model --hf-token=secret", "HF_TOKEN"),
        ("/no/model --verifier 2", "Did you mean --verifiers"),
    ],
)
def test_mistakes_are_explained_without_revealing_a_key(line, message):
    result = CliRunner().invoke(paceline, ["serve", *shlex.split(line)], env={"VLLM_API_KEY": None})
    assert result.exit_code == 2
    assert re.search(message, result.stderr)
    assert "secret" not in result.output


def test_the_template_and_the_sampling_defaults_reach_the_verifier(tmp_path):
    (tmp_path / "t").write_text("{{ messages }}")
    (tmp_path / "generation_config.json").write_text('{"top_k": 5, "top_p": 0.5, "do_sample": true}')
    override = '{"top_k":-1,"min_p":1e-5,"stop":["no","\\n"],"max_new_tokens":9}'
    flags = f"--chat-template {tmp_path}/t --generation-config {tmp_path} --override-generation-config {override}"
    configs = Configurations(spec_of(f"a/b {flags}"))
    verifier = configs.verifier
    assert (verifier.chat_template, verifier.sampling_source) == (f"{tmp_path}/t", "none")
    expected = {"top_k": -1, "top_p": 0.5, "min_p": 1e-5, "stop": ("no", "\n")}
    assert verifier.sampling.model_dump(exclude_none=True) == expected
    assert configs.router.max_tokens_limit == 9
    for flags in ("--generation-config vllm", "--set router.generation_config=false"):
        assert Configurations(spec_of(f"a/b {flags}")).verifier.sampling_source == "none"


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--chat-template missing.jinja", "--chat-template"),
        ("--generation-config missing", "--generation-config"),
        ("--override-generation-config top_k=1", "not valid JSON"),
        ('--override-generation-config {"temp":1}', "use temperature"),
        ('--override-generation-config {"top_p":7}', "top_p"),
    ],
)
def test_a_wrong_template_or_default_is_refused_before_any_download(flags, message):
    with pytest.raises(InvalidRequest, match=message):
        Configurations(spec_of(f"a/b {flags}")).check()
