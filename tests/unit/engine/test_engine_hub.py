"""Downloads from a mock hub. The hub client reads its environment on import, so each runs in a subprocess."""

import errno
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import transformers
from paceline.common.types.errors import Unavailable
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.engine.loader.hub.client import Unreachable, connected
from paceline.engine.loader.hub.ids import HubId
from paceline.engine.loader.hub.progress import HubProgress

from tests.models.engine_tiny import COMMON, configs, tiny_model
from tests.models.gguf_kit import write_gguf
from tests.support.mock_hub import TOKEN, mock_hub
from tests.support.waiting import until_blocking

CONFIG = {"config.json": configs()["llama"].to_json_string().encode()}
SINGLE = CONFIG | {"model.safetensors": b"weights"}
FETCH = "print(resolver.fetch(name))"
LOAD = "from paceline.engine.assembly import EngineSpec, load_engine; load_engine(EngineSpec(name))"
UP = (
    "from paceline.local.cluster import ClusterSpec, LocalCluster; "
    "LocalCluster(ClusterSpec(model=name, draft_model={!r})).prepare(lambda line: None)"
)


@pytest.fixture
def hub():
    with mock_hub() as server:
        yield server


@pytest.fixture
def run(hub, tmp_path):
    """Return a function that runs a statement for a model's name, and returns its output or error."""

    def run_statement(name, statement=FETCH, **variables):
        script = (
            "import sys; from paceline.engine.loader import resolver\n"
            "from paceline.common.types.errors import PacelineError\n"
            f"name = sys.argv[1]\ntry: {statement}\nexcept PacelineError as error: print(error)"
        )
        environment = {key: value for key, value in os.environ.items() if not key.startswith("HF_")}
        environment |= {"HF_ENDPOINT": hub.endpoint, "HF_HOME": str(tmp_path / "hf"), "NO_PROXY": "127.0.0.1"}
        environment |= {"PACELINE_HOME": str(tmp_path / "home"), **variables}
        command = [sys.executable, "-c", script, name]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    return run_statement


def index(*names):
    return json.dumps({"weight_map": {f"tensor {name}": name for name in names}}).encode()


@pytest.mark.parametrize(
    ("name", "parts"),
    [
        ("a/b-1.7B", ("a/b-1.7B", None, None)),
        ("a/b@v1.0", ("a/b", None, "v1.0")),
        ("a/b:Q4_K_M@refs/pr/3", ("a/b", "Q4_K_M", "refs/pr/3")),
        *((name, None) for name in ("a", "./a", "a/b/c", "a/b@", "a/b:", "a/b@../c", "a/b@c/../d", "a/b@c\n")),
    ],
)
def test_ids_are_parsed(name, parts):
    assert HubId.parse(name) == (parts and HubId(*parts))


def test_huge_timeouts_in_the_environment_do_not_fail_a_download(hub, run):
    hub.add("a/b", SINGLE)
    folder = run("a/b", HF_HUB_ETAG_TIMEOUT="1500000000", HF_HUB_DOWNLOAD_TIMEOUT="1" + "0" * 30)
    assert (Path(folder) / "model.safetensors").read_bytes() == b"weights"


def test_only_metadata_and_indexed_weights_are_downloaded_and_only_once(hub, run):
    wanted = CONFIG | {"model.safetensors.index.json": index("a[1].safetensors", "b.safetensors")}
    wanted |= {"a[1].safetensors": b"a", "b.safetensors": b"b", "additional_chat_templates/tools.jinja": b"c"}
    others = ("consolidated.safetensors", "a1.safetensors", "pytorch_model.bin", "original/params.json", "README.md")
    hub.add("a/b", wanted | {name: name.encode() for name in others})
    folder = run("a/b")
    assert sorted(hub.downloads) == sorted(wanted)
    assert (Path(folder) / "b.safetensors").read_bytes() == b"b"
    assert run("a/b") == folder
    assert len(hub.downloads) == len(wanted)


def test_a_download_leaves_no_process_behind(hub, run):
    hub.add("a/b", SINGLE)
    assert run("a/b", "resolver.fetch(name); import psutil; print(psutil.Process().children())") == "[]"


def test_revisions_are_fetched_and_then_work_offline(hub, run):
    repository = hub.add("a/b", SINGLE)
    sha = repository.commit(CONFIG | {"model.safetensors": b"second"}, "v2")
    assert "neither in the local Hugging Face cache nor reachable" in run("a/b", HF_HUB_OFFLINE="1")
    folders = {name: run(name) for name in ("a/b", "a/b@v2", f"a/b@{sha}")}
    contents = [(Path(folder) / "model.safetensors").read_bytes() for folder in folders.values()]
    assert contents == [b"weights", b"second", b"second"]
    assert run("a/b@v3") == "model a/b has no branch, tag or commit named v3"
    assert {name: run(name, HF_HUB_OFFLINE="1") for name in folders} == folders
    hub.is_down = True
    assert run("a/b@v2") == folders["a/b@v2"]


def test_an_update_that_does_not_fit_the_disk_leaves_the_old_commit_in_use(hub, run):
    repository = hub.add("a/b", SINGLE)
    folder = run("a/b")
    repository.commit(CONFIG | {"model.safetensors": b"larger"})
    repository.claimed_sizes["model.safetensors"] = 1 << 60
    assert "needs 1073741824.00 GiB of disk space" in run("a/b")
    assert hub.downloads.count("model.safetensors") == 1
    assert run("a/b", HF_HUB_OFFLINE="1") == folder


@pytest.mark.parametrize(
    ("endpoint", "status", "message"),
    [
        ("tree", 404, "answered 404 Not Found ('scripted') for /api/models/a/b/tree/"),
        ("info", 503, "answered 503 Service Unavailable ('scripted') for /api/models/a/b; try again later"),
        ("resolve", 403, "/config.json; check that HF_TOKEN"),
        ("info", 200, "the hub's response is invalid"),
        ("resolve", 200, "the hub's response is invalid"),
    ],
)
def test_an_error_says_what_the_hub_answered(endpoint, status, message, hub, run):
    hub.add("a/b", SINGLE)
    hub.scripted_status[endpoint] = status
    assert message in run("a/b")


def test_local_faults_are_not_blamed_on_the_network(hub, run, tmp_path):
    hub.add("a/b", SINGLE)
    (tmp_path / "hf").write_text("not a folder")
    assert "must be writable" in run("a/b")
    assert run("a/b--c").startswith("cannot fetch model a/b--c: ")


def test_a_gated_model_names_its_licence_and_the_token(hub, run):
    hub.add("a/b", SINGLE, gated=True)
    error = run("a/b")
    assert f"accept its licence (llama3.2) at {hub.endpoint}/a/b, and set HF_TOKEN" in error
    assert (Path(run("a/b", HF_TOKEN=TOKEN)) / "model.safetensors").is_file()


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (None, "a/b is not on the Hugging Face hub; check the name, or set HF_TOKEN"),
        (CONFIG, "expected a repository with model.safetensors"),
        ({"adapter_config.json": b"{}"}, "merge it into its base model"),
        (CONFIG | {"model.safetensors.index.json": index("x.safetensors")}, "expected x.safetensors, which"),
        (
            {"x-Q8_0.gguf": b"8", "y-Q8_0.gguf": b"4", "mmproj-F16.gguf": b"v"},
            "a/b:NAME, where NAME is one of x-Q8_0, y-Q8_0",
        ),
    ],
    ids=["missing", "no weights", "adapter", "incomplete", "GGUF"],
)
def test_a_repository_without_a_model_is_explained(files, message, hub, run):
    if files:
        hub.add("a/b", files)
    assert message in run("a/b")


def test_a_quantisation_selects_one_gguf_model_with_all_its_shards(hub, run, tmp_path):
    (tmp_path / "shards").mkdir()
    write_gguf(tmp_path / "shards" / "m-q4_k_m.gguf", tiny_model(configs()["llama"], torch.float32), "llama", split=5)
    shards = {f"small/{path.name}": path.read_bytes() for path in (tmp_path / "shards").iterdir()}
    hub.add("a/b", shards | {"m-IQ4_K_M.gguf": b"1", "x-Q8_0.gguf": b"2", "y-Q8_0.gguf": b"3"})
    folder = run("a/b")
    assert run(f"{hub.endpoint}/a/b/resolve/main/{max(shards)}?download=true") == folder
    assert run("hf.co/a/b", HF_HUB_OFFLINE="1") == folder
    assert (Path(folder) / "model.safetensors").is_file()
    assert sorted(hub.downloads) == sorted(shards)
    assert run("a/b:Q4_K_M", HF_HUB_OFFLINE="1") == folder
    assert "expected one Q8_0 model" in run("a/b:Q8_0")
    assert "expected a repository with a Q2_K GGUF file" in run("a/b:Q2_K")


@pytest.mark.parametrize("statement", [LOAD, UP.format("")], ids=["worker", "up"])
def test_an_unsupported_architecture_is_refused_before_its_weights(statement, hub, run):
    config = transformers.OlmoeConfig(**COMMON).to_json_string().encode()
    hub.add("a/b", SINGLE | {"config.json": config})
    error = run("a/b", statement)
    assert "olmoe needs its own kind of mixture of experts" in error
    assert "--engine vllm" in error
    assert hub.downloads == ["config.json"]


@pytest.mark.parametrize("statement", [LOAD, UP.format("")], ids=["worker", "up"])
def test_a_model_larger_than_memory_is_refused_before_its_weights(statement, hub, run):
    hub.add("a/b", SINGLE, claimed_sizes={"model.safetensors": 1 << 50})
    assert run("a/b", statement).startswith(("memory: expected about", "memory: the cluster needs about"))
    assert hub.downloads == ["config.json"]


def test_a_gguf_model_that_cannot_load_is_refused_before_its_download(hub, run):
    hub.add("a/other", {"m-Q4_0.gguf": b"1"}, gguf={"architecture": "mamba"})
    hub.add("a/huge", {"m-Q4_0.gguf": b"1"}, gguf={"architecture": "llama"}, claimed_sizes={"m-Q4_0.gguf": 1 << 50})
    assert "got 'mamba'" in run("a/other:Q4_0")
    assert run("a/huge:Q4_0", LOAD).startswith("memory: expected about")
    assert hub.downloads == []


def gguf_files(folder, **options):
    write_gguf(folder / "m-Q4_0.gguf", tiny_model(configs()["llama"], torch.float32), "llama", **options)
    return {path.name: path.read_bytes() for path in sorted(folder.glob("*.gguf"))}


def test_a_gguf_header_is_checked_with_a_bounded_download(hub, run, tmp_path):
    settings = {"general.description": "long" * 100_000, "llama.novelty": 1}
    ((name, content),) = gguf_files(tmp_path, settings=settings).items()
    hub.add("a/b", {name: content + bytes(20 << 20)}, gated=True)
    assert run("a/b", HF_TOKEN=TOKEN).startswith("llama.novelty")
    assert sum(num_bytes for _, num_bytes in hub.ranges) <= 8 << 20
    assert "is gated" in run("a/b")
    assert hub.downloads == []


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (lambda content: content.replace(b".weight", b".wrongs"), "wrongs"),
        (lambda content: content[:-100], "it has only"),
        (lambda content: content[:30], "cut off"),
        (lambda content: b"version https://git-lfs", "it begins with"),
        (None, "split.count"),
    ],
)
def test_a_fault_in_the_last_shard_is_found_before_any_download(damage, cause, hub, run, tmp_path):
    files = gguf_files(tmp_path, split=5)
    name, content = files.popitem()
    hub.add("a/b", files | ({name: damage(content)} if damage else {}))
    assert cause in run("a/b")
    assert hub.downloads == []


@pytest.mark.parametrize("range_status", [200, 416, 503])
def test_a_gguf_file_downloads_from_a_server_without_ranges(range_status, hub, run, tmp_path):
    hub.range_status = range_status
    hub.add("a/b", gguf_files(tmp_path), gguf={"architecture": "gptoss"})  # Ollama's name is no reason to refuse it
    locate = "from paceline.engine.loader import names; print(resolver.hub.locate(names.parse(name).hub_id, str)[0])"
    path = run("a/b", locate)
    assert Path(path).read_bytes() == (tmp_path / "m-Q4_0.gguf").read_bytes()


def test_a_draft_model_with_a_damaged_tokenizer_is_refused_before_any_weights(hub, run):
    tokenizer = fake_tokenizer_files()
    hub.add("a/target", SINGLE | tokenizer)
    hub.add("a/draft", SINGLE | tokenizer | {"tokenizer.json": b"{}"})
    assert "tokenizer.json" in run("a/target", UP.format("a/draft"))
    assert "model.safetensors" not in hub.downloads


def test_a_commit_that_keeps_the_weights_needs_no_disk_space(hub, run):
    repository = hub.add("a/b", SINGLE)
    run("a/b")
    sha = repository.commit(SINGLE | {"README.md": b"new"})
    repository.claimed_sizes["model.safetensors"] = 1 << 60
    assert Path(run("a/b")).name == sha
    assert hub.downloads.count("model.safetensors") == 1


@pytest.mark.parametrize("change", [{"README.md": b"new"}, {"model.safetensors": b"new"}], ids=["card", "weights"])
def test_a_cached_gated_model_outlives_a_new_commit(change, hub, run):
    repository = hub.add("a/b", SINGLE, gated=True)
    run("a/b", HF_TOKEN=TOKEN)
    repository.commit(SINGLE | change)
    *_, warning, folder = run("a/b", "print(resolver.fetch(name, print))").splitlines()
    assert (Path(folder) / "model.safetensors").read_bytes() == b"weights"
    assert warning.startswith("warning: using the cached copy of a/b")
    assert "is gated" in warning


def test_a_proxy_is_used_and_a_broken_one_stops_only_downloads(hub, run):
    hub.add("a/b", SINGLE)
    remote = {"HF_ENDPOINT": "http://hub.invalid", "no_proxy": "fd00::/8", "SSL_CERT_FILE": "/missing"}
    assert "(http_proxy: expected a proxy's URL" in run("a/b", http_proxy="socks4://proxy", **remote)
    folder = run("a/b", http_proxy=hub.endpoint, ALL_PROXY="socks5://proxy.invalid", **remote)
    assert (Path(folder) / "model.safetensors").is_file()
    assert run("a/b", http_proxy="socks4://proxy", **remote) == folder


@pytest.mark.parametrize("error", [OSError(errno.EROFS, "Read-only"), OSError("no space"), RuntimeError("Xet")])
def test_a_local_fault_does_not_mark_the_hub_unreachable(error):
    with pytest.raises(Unavailable, match="cannot fetch") as failure, connected(HubId("a/b")):
        raise error
    assert not isinstance(failure.value, Unreachable)


def test_the_memory_check_counts_the_growth_of_small_types(hub, run):
    hub.add("a/b", {"m-IQ1_S.gguf": bytes(1000)})
    assert run("a/b", "resolver.locate(name, memory_bytes=1200)").startswith("memory: expected about")


def test_a_wait_is_reported_with_the_bytes_so_far():
    lines = []
    with HubProgress(lines.append, max_silence_s=0.01) as progress:
        progress("downloading")
        progress.bar_class()(unit="B").update(3 << 30)
        until_blocking(lambda: lines[-1].startswith("still downloading: 3.00 GiB after"), "a report")
