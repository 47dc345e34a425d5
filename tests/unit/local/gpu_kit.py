"""Stand-ins for nvidia-smi, an installed vLLM and large checkpoints."""

import json
import re
import sys

from paceline.cli.serving import serve
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.local.planner import ClusterPlanner
from paceline.vllm_adapter.release import SUPPORTED_RELEASES

# By nominal size: the name, and the MiB in all and free when idle.
_CARDS = {12: ("RTX 3060", 12288, 11900), 24: ("RTX 4090", 24564, 24080), 80: ("H100", 81559, 81000)}
_NVIDIA_SMI = """
import sys
assert sys.argv[2:] == ["--format=csv,noheader,nounits"]
fields = sys.argv[1].removeprefix("--query-gpu=").split(",")
for field in fields:
    if ROWS[0].get(field) is None:
        print(f'Field "{field}" is not a valid field to query.')
        sys.exit(2)
for row in ROWS:
    print(", ".join(str(row[field]) for field in fields))
"""
# Qwen3 by size: millions of parameters, layers, hidden size and query heads.
_QWEN3 = {
    "0.6B": (596, 28, 1024, 16),
    "1.7B": (1721, 28, 2048, 16),
    "8B": (8191, 36, 4096, 32),
    "32B": (32762, 64, 5120, 64),
}


def spec_of(line):
    """Parse the arguments of ``paceline serve``."""
    fields = serve.command.make_context("serve", line.split()).params
    fields = {name: fields[name] for name in fields.keys() - {"restart", "autoscale", "demo", "measure", "no_color"}}
    return serve.build_spec(**fields, draft_model_is_default=True)


def card(gigabytes, used_mib=0, **fields):
    name, total, free = _CARDS[gigabytes]
    memory = {"memory.total": total, "memory.free": free - used_mib}
    return {"name": f"NVIDIA {name}", **memory, "compute_cap": "8.6", "mig.mode.current": "[N/A]", **fields}


def write_program(path, source):
    path.write_text(f"#!{sys.executable} -S\n{source}")
    path.chmod(0o755)


def write_nvidia_smi(folder, cards, driver="580.95.05"):
    rows = [
        {"index": index, "uuid": f"GPU-{index}abc", "driver_version": driver, **one} for index, one in enumerate(cards)
    ]
    write_program(folder / "nvidia-smi", f"ROWS = {rows!r}{_NVIDIA_SMI}")


def install_vllm(folder, monkeypatch, release=SUPPORTED_RELEASES[0]):
    """Make a release appear installed, by its metadata alone."""
    monkeypatch.delenv("VLLM_TARGET_DEVICE", raising=False)
    metadata = folder / release / f"vllm-{release}.dist-info"
    metadata.mkdir(parents=True, exist_ok=True)
    (metadata / "METADATA").write_text(f"Name: vllm\nVersion: {release}\n")
    monkeypatch.syspath_prepend(metadata.parent)


def qwen3_config(size):
    _, layers, hidden, heads = _QWEN3[size]
    return {
        "model_type": "qwen3",
        "num_hidden_layers": layers,
        "hidden_size": hidden,
        "num_attention_heads": heads,
        "num_key_value_heads": 8,
        "head_dim": 128,
        "vocab_size": 151936,
        "max_position_embeddings": 40960,
        "tie_word_embeddings": hidden < 4096,
    }


def write_qwen3(folder, size, bytes_per_weight=2, **config):
    """The weights are a sparse file."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps(qwen3_config(size) | config))
    for name, content in fake_tokenizer_files().items():
        if name != "config.json":
            (folder / name).write_bytes(content)
    with (folder / "model.safetensors").open("wb") as sparse:
        sparse.truncate(int(bytes_per_weight * _QWEN3[size][0] * 10**6))
    return str(folder)


class Machine:
    """Has Qwen3-0.6B in its Hugging Face cache."""

    def __init__(self, folder):
        self.folder = folder
        self.draft = self.has_cached("Qwen/Qwen3-0.6B")

    def has_cached(self, name, **config):
        """Whatever its name, the model has the size of Qwen3-0.6B."""
        repository = self.folder / "hub" / f"models--{name.replace('/', '--')}"
        snapshot = write_qwen3(repository / "snapshots" / ("0" * 40), "0.6B", **config)
        (repository / "refs").mkdir()
        (repository / "refs" / "main").write_text("0" * 40)
        return snapshot

    def has(self, *cards, **options):
        write_nvidia_smi(self.folder, [card(one) if isinstance(one, int) else one for one in cards], **options)
        return self

    def plan(self, size, line="", **config):
        return self.plan_model(write_qwen3(self.folder / f"Qwen3-{size}", size, **config), line)

    def plan_model(self, model, line=""):
        planner = ClusterPlanner(spec_of(f"{model} {line.replace('DRAFT', self.draft)}"))
        lines = []
        planner.prepare(lines.append)
        self.told = "\n".join(lines)
        self.engine = planner.configurations.verifier.engine
        self.draft_engine = planner.configurations.draft.engine
        self.visible = {name: one["CUDA_VISIBLE_DEVICES"] for name, one in planner.environments.items()}
        return planner

    @property
    def context(self):
        return int(re.search(r"a context of ([\d,]+) tokens", self.told)[1].replace(",", ""))
