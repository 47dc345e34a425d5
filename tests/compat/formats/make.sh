#!/bin/sh
# Usage: make.sh RELEASES, in an empty folder. RELEASES (absolute) holds each release's source tree, named by commit.
# PYTHON_WITH_VLLM (absolute) is the interpreter of .venv-vllm-0.35.0.
# Every path given to the releases is relative, so that none of this machine ends up in a file.
set -eu
releases=$1
export PACELINE_HOME="$PWD/home" PACELINE_NATIVE=0 PACELINE_KERNELS=torch PYTHONDONTWRITEBYTECODE=1

release() {
    tree=$releases/$1
    mkdir -p "$1"
    (cd "$1" && PYTHONPATH=$tree/services:$tree/clients/python:$tree "${2:-python}" - "$tree")
}

[ -d target ] || python - <<'PY'
import tokenizers, torch, transformers
words = ["<unk>", "<s>", "</s>", *(f"w{n}" for n in range(29))]
tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({w: n for n, w in enumerate(words)}, "<unk>"))
tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
template = "{% for m in messages %}<s> {{ m.content }} </s> {% endfor %}{% if add_generation_prompt %}<s>{% endif %}"
transformers.PreTrainedTokenizerFast(
    tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>", chat_template=template
).save_pretrained("target")
torch.manual_seed(0)
config = transformers.LlamaConfig(
    vocab_size=32, hidden_size=16, intermediate_size=32, num_hidden_layers=3, num_attention_heads=2,
    num_key_value_heads=1, max_position_embeddings=256, initializer_range=0.3, bos_token_id=1, eos_token_id=2,
)
transformers.LlamaForCausalLM(config).to(torch.bfloat16).save_pretrained("target")
PY
# Each release finds the tiny model where it keeps its own `demo`.
mkdir -p home/models
for name in demo demo-12fd25f77366; do cp -rT target home/models/$name; done

for commit in 6cae906 82cfeeb; do [ -f $commit/expected.json ] || release $commit <<'PY'
import hashlib, json, shutil, signal, sys
from pathlib import Path
import paceline
from paceline.training.__main__ import Display, main as train
from paceline.training.capture.__main__ import main as capture
from paceline.training.samples import TargetCache
assert paceline.__file__.startswith(sys.argv[1])
Path("prompts.jsonl").write_text("".join(json.dumps({"turns": [f"w{n % 7} w{n // 7}"]}) + "\n" for n in range(40)))
assert not capture(
    "--prompts prompts.jsonl --out cache --layers 0,1 --max-tokens 8 --max-length 64 --kv-tokens 4096 --sessions 8 "
    "--threads 1 --dtype float32 --shard-bytes 32768".split()
)
show = Display.step
Display.step = lambda self, report: signal.raise_signal(signal.SIGINT) if report.step == 4 else None
run = "--cache cache --threads 1 --out"
assert train(f"{run} run --steps 8 --layers 1 --block-size 3 --draft-vocab 16 --markov-rank 4 --warm-up 2".split()) == 130
Display.step = show
shutil.copytree("run", "finished")
assert not train(f"{run} finished --resume".split())
losses = [json.loads(line)["loss"] for line in Path("finished/log.jsonl").read_text().splitlines()]
shutil.rmtree("finished")
samples = list(TargetCache.open("cache"))
fields = ("input_ids", "attention_mask", "loss_mask", "hidden", "last_hidden")
digest = hashlib.sha256(b"".join(getattr(sample, name).tobytes() for sample in samples for name in fields))
expected = {"num_samples": len(samples), "samples_sha256": digest.hexdigest(), "losses": losses}
Path("expected.json").write_text(json.dumps(expected, indent=2) + "\n")
PY
done

release 82cfeeb <<'PY'
import asyncio, hashlib, json, sys, time
from pathlib import Path
import paceline
from paceline.audit.writer import tidy
from paceline.cache.blocks import key_of, layout_of, seal
from paceline.cache.folder import Folder
from paceline.guardrails.rules import read_rules
from paceline.router.auth import load_keys
from paceline.runtime.config import AuditConfig, RouterConfig
from paceline_client import Speculation
from tests.unit.provenance.kit import watched
assert paceline.__file__.startswith(sys.argv[1])
expected = json.loads(Path("expected.json").read_text())

folder = Folder(Path("segments"), budget_bytes=1 << 20)
expected["segments"] = {}
for n in range(3):
    key, payload = key_of(bytes([n]) * 32, layout_of("bfloat16", 16)), bytes(range(n, n + 200))
    assert folder.append(key, seal(key, [payload]))
    expected["segments"][key.hex()] = hashlib.sha256(payload).hexdigest()
folder.close()

Path("guardrails.yaml").write_text("""version: 7
rules:
  - {name: low, signal: acceptance, limit: 0.3, action: cap_k, k: 2}
  - {name: slow, signal: latency, limit: 80, tenant: acme, action: off}
canaries:
  - {candidate: new, incumbent: old, share: 0.25}
""")
expected["guardrails_label"] = read_rules("guardrails.yaml").label
Path("keys.yaml").write_text(f"""example-plain: acme
sha256:{hashlib.sha256(b"example-hashed").hexdigest()}: initech
example-admin: {{tenant: ops, admin: true}}
example-quota: {{tenant: umbrella, weight: 3, max_sessions: 64, max_waiting: 32, requests_per_minute: 60}}
""")
assert load_keys(RouterConfig(api_keys_file="keys.yaml")).caller("example-hashed").tenant == "initech"

async def generate(request_id):
    async with watched(Path("audit"), content="text") as it:
        out = await it.client.generate("abc", max_tokens=12, request_id=request_id, speculation=Speculation("fixed", 3))
    return " ".join(f"{token.id}:{token.source.value}" for token in out.tokens)

expected["audit"] = {"packed": asyncio.run(generate("packed"))}
tidy(AuditConfig(folder="audit"), time.time())
expected["audit"]["plain"] = asyncio.run(generate("plain"))
Path("expected.json").write_text(json.dumps(expected, indent=2) + "\n")
PY

release 58cdeba <<'PY'
import asyncio, json, sys, tempfile, time
from pathlib import Path
import paceline
from paceline.advisor.__main__ import main as advise
from paceline.audit.retention import clean_up
from paceline.config.router import AuditConfig
from paceline.registry.kube import connected
from paceline.routing.classifier import read_classifier
from paceline.training.capture.__main__ import main as capture
from tests.kube_api import kube_api
from tests.unit.advisor.test_advisor_command import ARGUMENTS, write_report
from tests.unit.cli.test_cli_eval_gate import Cluster, Scripted, write_set
from tests.unit.provenance.kit import run, watched
from tests.unit.routing.kit import complete, router, verifiers
from tests.unit.scaling.test_autoscaler import FakeCluster
from paceline_client import Speculation
assert paceline.__file__.startswith(sys.argv[1])
expected = {"time": time.time()}

prompts = [{"prompt": f"{kind} w{n}", "category": kind} for kind in ("easy", "hard") for n in range(8)]
Path("prompts.jsonl").write_text("".join(json.dumps(prompt) + "\n" for prompt in prompts))
Path("routes.yaml").write_text("""format_version: 1
version: v7
default: assistant
routes:
  assistant:
    model: big
    fallbacks: [small]
    fallback_on: [first_token_timeout]
    first_token_timeout_s: 300
    rules:
      - {name: narrow, model: big, tenants: [ops], labels: [code], tools: true, min_prompt_chars: 1, max_prompt_chars: 9}
      - {name: easy, model: small, fallbacks: [big], classifier: kind, predicts: easy, min_probability: 0.6}
classifiers:
  kind: {weights_file: classifier.json, timeout_s: 300}
""")

async def serve():
    assert not (await run("routes train prompts.jsonl --output classifier.json")).exit_code
    expected["classes"] = {text: read_classifier(Path("classifier.json"))(text) for text in ("easy one", "hard one")}
    async with watched(Path("audit"), content="text") as it:
        out = await it.client.generate("abc", max_tokens=12, request_id="packed", speculation=Speculation("fixed", 3))
    expected["audit"] = {"packed": " ".join(f"{token.id}:{token.source.value}" for token in out.tokens)}
    clean_up(AuditConfig(folder="audit"), time.time())
    tenants = {"acme": {"tokens_per_month": 1000}}
    async with verifiers() as workers, router(Path(), workers, None, tenants, routes_file="routes.yaml") as served:
        bodies = {text: (await complete(served, "acme", prompt=text)).json() for text in expected["classes"]}
        expected["routes_version"] = served.router.stats()["routes"]["version"]
    Path("keys.yaml").unlink()
    expected["models"] = {text: body["model"] for text, body in bodies.items()}
    expected["spent"] = {"tokens": sum(body["usage"]["total_tokens"] for body in bodies.values()), "responses": 2}
    expected["usage"] = json.loads((await run("usage --folder audit --json")).stdout)["total"]

async def autoscale(folder):
    async with kube_api(folder) as api, connected() as kube:
        cluster = FakeCluster(api, kube)
        for cluster.rate in (5, 20, 5):
            await cluster.run(200)
        await cluster.save_state()
        Path("autoscaler-lease.json").write_text(json.dumps(api.objects["leases"]["paceline-autoscaler"]) + "\n")

asyncio.run(serve())
with tempfile.TemporaryDirectory() as folder:
    asyncio.run(autoscale(Path(folder)))
assert not capture(
    "--prompts prompts.jsonl --out cache --completions completions.jsonl --completions-only --layers 0,1 "
    "--max-tokens 8 --max-length 64 --kv-tokens 4096 --threads 1 --dtype float32".split()
)
cluster = Cluster()
with Scripted(cluster.script) as cluster.server:
    write_set(a=1000, b=2, c=3)
    assert not cluster.run("--scorer numeric --json eval.json").exit_code
write_report(Path())
expected["advise_arguments"] = ARGUMENTS
assert not advise([*ARGUMENTS, "--json", "advice.json"])
Path("expected.json").write_text(json.dumps(expected, indent=2) + "\n")
PY

release cc9e22e <<'PY'
import asyncio, json, os, sys, time
from pathlib import Path
import paceline, torch, transformers
from paceline.audit.retention import clean_up
from paceline.config.learner import LearnerConfig
from paceline.config.router import AuditConfig
from paceline.guardrails.state import Arm, Outcome, TrialState
from paceline.learner import cycle
from paceline.learner.loop import Learner
from paceline.learner.serving import owning
from paceline.learning.folder import LearningFolder
from paceline.learning.identity import default_folder
from paceline.router.rounds.session import SessionSpec
from paceline.router.tenants.budgets.file_store import SqliteCounters
from paceline.router.tenants.budgets.ledger import BudgetLedger
from paceline.router.tenants.receipt_stores import SqliteReceipts
from paceline.router.tenants.receipts import Receipt
from paceline.types.params import SamplingParams, SpeculationParams
from tests.unit.learning.kit import record
from tests.unit.learning.test_loop import Process
from tests.unit.provenance.kit import run, watched
from paceline_client import Speculation
assert paceline.__file__.startswith(sys.argv[1])
now = time.time()
expected = {"time": now, "audit": {}}

async def serve():
    for host, tokens in (("host-a", 100), ("host/b", 20)):
        ledger = BudgetLedger([SqliteCounters(Path(f"only-{tokens}"), 60, host)], lambda: now)
        ledger.charge("acme", tokens=tokens, responses=1)
        await ledger.sync("acme")
        await ledger.close()
        for file in list(Path(f"only-{tokens}").iterdir()):  # written apart, so that neither file has merged the other
            os.renames(file, f"budgets/{file.name}")
    expected["spent"] = {"tokens": 120, "responses": 2}
    for host in ("", "host-a"):
        store = SqliteReceipts(Path("budgets"), 60, host, lambda: now)
        for name in ("open", "redeemed"):
            request = (name, (1, 2, 3), SamplingParams(seed=7, max_tokens=16), SpeculationParams())
            receipt = Receipt(store, "big", SessionSpec(*request, tenant="acme"))
            receipt.output += [4, 5, 6, 7]
            await store.put({receipt.key: receipt.snapshot(ended=True, completed=False)})
        assert await Receipt(store, "big", SessionSpec(*request, tenant="acme", committed=(4, 5))).redeem() == 4
        await store.close()
    for name in ("packed", "plain"):
        async with watched(Path("audit"), content="text") as it:
            out = await it.client.generate("abc", max_tokens=12, request_id=name, speculation=Speculation("fixed", 3))
        expected["audit"][name] = " ".join(f"{token.id}:{token.source.value}" for token in out.tokens)
        if name == "packed":
            clean_up(AuditConfig(folder="audit"), time.time())
    expected["usage"] = json.loads((await run("usage --folder audit --json")).stdout)["total"]

asyncio.run(serve())

expected["learner"] = {
    "folder": "learn", "tenants": ["acme", "initech"], "min_new_tokens": 100, "min_gain": 0,
    "engine": {"model": "../target", "dtype": "float32", "threads": 1},
}
config, folder = LearnerConfig(**expected["learner"]), LearningFolder("learn")
expected["default_folder"] = default_folder(config).name
promotion = TrialState(outcome=Outcome(event="promoted", message="faster"), arms={"router-1": (Arm(), Arm())})

target = transformers.AutoModelForCausalLM.from_pretrained("../target", dtype=torch.float32)
prompts = torch.tensor([(3 + n % 8, 3 + n // 8) for n in range(48)])
texts = target.generate(prompts, max_new_tokens=12, eos_token_id=None).tolist()
responses = [(tuple(text[:2]), tuple(text[2:])) for text in texts]

with owning(config):
    learner = Learner(config, Process)
    for tenant, epochs in (("acme", 2), ("initech", 60)):  # the first leaves room for a gain
        record(folder.traffic, tenant, *responses)
        learner.tick(now)
        assert not cycle.main(config.model_copy(update={"epochs": epochs}))
        learner.tick(now)
        folder.write_trial(folder.read().newest("canary").model_id, "router-1", promotion)
    # The second verdict stays unread. The third cycle has its traffic, and more has arrived since.
    record(folder.traffic, "acme", *responses)
    learner._advance(folder.read(), now)
    record(folder.traffic, "initech", ((3, 4), (5, 6, 7)))
expected["status"] = folder.read().status(now)
Path("expected.json").write_text(json.dumps(expected, indent=2) + "\n")
PY

release 72f6b42 <<'PY'
import asyncio, json, os, shutil, sys, time
from contextlib import nullcontext, suppress
from pathlib import Path
from threading import Event
os.environ["PACELINE_HOME"] = "cache"
import paceline, torch, transformers
from paceline.config.learner import LearnerConfig
from paceline.engine import numerics
from paceline.engine.fake.engine import FakeEngine, parse_options
from paceline.guardrails.state import Arm, Outcome, TrialState
from paceline.learner import cycle
from paceline.learner.loop import Learner
from paceline.learner.offline.job import adapt
from paceline.learner.offline.options import Options
from paceline.learner.offline.progress import AdaptProgress
from paceline.learner.responses import HELD_OUT, TRAINING
from paceline.learner.serving import owning
from paceline.learner_store.folder import LearningFolder
from paceline.training.adaptation.model import AdaptedModel
from tests.congruence import test_recurrent_served as recurrent
from tests.congruence.engine_tiny import tiny_model
from tests.unit.drafters.translation.kit import tokenizer_files
from tests.unit.engine.test_engine_fake import generate
from tests.unit.learner.kit import prompts, record
from tests.unit.learner.test_loop import Process
assert paceline.__file__.startswith(sys.argv[1])
now = time.time()
expected = {"time": now}

files = tokenizer_files("gpt2", merges=0)
files["generation_config.json"] = b'{"eos_token_id": [257], "temperature": 0}'
torch.manual_seed(0)
for name in ("target", "draft"):
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=258, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1,
        max_position_embeddings=32, initializer_range=0.2, eos_token_id=257,
    )).requires_grad_(False)
    if name == "target":  # it repeats one token, which a draft learns in a few steps
        model.model.embed_tokens.weight[:, 0] = 100
    model.lm_head.weight[50, 0] = 5 if name == "target" else 1
    model.to(torch.bfloat16).save_pretrained(name)
    for file, content in files.items():
        Path(name, file).write_bytes(content)

def describe(adapter):
    """An adapter names a local base by its absolute path, which is made relative here."""
    config = adapter / "config.json"
    config.write_text(config.read_text().replace(f"{Path.cwd()}/", "./"))
    return {"folder": os.path.relpath(adapter), "logits": AdaptedModel(str(adapter)).logits([40, 41], [42])[0, 48:56].tolist()}

class Interrupting(AdaptProgress):
    def show(self, share, status):
        if status.startswith("evaluating"):
            raise KeyboardInterrupt

Path("prompts.jsonl").write_text("".join(f'{{"prompt": "{n}"}}\n' for n in range(12)))
options = Options("./target", (Path("prompts.jsonl"),), draft_model="./draft", minutes=1000)
outcome = adapt(options, AdaptProgress(), lambda: nullcontext(Event()))
expected["adapted"] = describe(outcome.installed)
expected["training_tokens"] = outcome.num_training_tokens
with suppress(KeyboardInterrupt):
    adapt(options, Interrupting(), lambda: nullcontext(Event()))

expected["learner"] = {
    "folder": "learn", "tenants": ["acme"], "min_new_tokens": 100, "min_gain": 0, "epochs": 4, "draft_model": "./draft",
    "engine": {"model": "./target", "dtype": "float32", "threads": 1},
}
config, folder = LearnerConfig(**expected["learner"]), LearningFolder("learn")
save = AdaptedModel.save

def save_relative(self, path, **fields):  # before the learner takes the version's checksum
    saved = save(self, path, **fields)
    describe(path)
    return saved

AdaptedModel.save = save_relative
with owning(config):
    learner = Learner(config, Process)
    record(folder.traffic, "acme", *((prompt, (50,) * 10) for prompt in [*prompts(HELD_OUT, 4), *prompts(TRAINING, 20)]))
    learner.tick(now)
    assert not cycle.main(config)
    learner.tick(now)
    canary = folder.read().newest("canary").model_id
    promotion = TrialState(outcome=Outcome(event="promoted", message="faster"), arms={"router-1": (Arm(), Arm())})
    folder.write_trial(canary, "router-1", promotion)
expected["learned"] = describe(folder.versions / canary)
expected["status"] = folder.read().status(now)

async def store_states(family):
    store = recurrent.DictStore()
    async with recurrent.node(family, store) as served:
        await recurrent.run(served, [recurrent.Request(recurrent.source("s", tuple(range(3, 19)), 8))], max_steps=4)
        await served.connector.flush()
    Path("states", family).mkdir(parents=True)
    for key, content in store.records.items():
        Path("states", family, key.hex()).write_bytes(content)
    model = tiny_model(recurrent.config_of(family).get_text_config(), torch.float32)
    return sum(weight.sum().item() for weight in model.parameters())

numerics.numerics_class = lambda facts: "class-a"  # the real one depends on the machine
expected["weight_sums"] = {family: asyncio.run(store_states(family)) for family in ("qwen3_5", "lfm2")}
expected["fake"] = {
    name: [" ".join(map(str, generate(FakeEngine(parse_options(name)), 40, temperature=t))) for t in (0, 1)]
    for name in ("fake:eos=0.1", "fake:order=6,quality=0.9")
}
for path in Path("cache").iterdir():
    if path.name != "adapted":
        shutil.rmtree(path)
Path("expected.json").write_text(json.dumps(expected, indent=2) + "\n")
PY

release 72f6b42 <<'PY'
import asyncio, json
from pathlib import Path
import torch, transformers
from paceline.engine import numerics
from tests.congruence import test_recurrent_served as served
from tests.congruence.engine_tiny import COMMON, tiny_model
numerics.numerics_class = lambda facts: "class-a"
settings = COMMON | {"head_dim": 512, "sliding_window": 20, "sliding_window_pattern": 2}
config = transformers.Gemma3TextConfig(**settings)
served.config_of = lambda family: config

async def store_block():
    store = served.DictStore()
    async with served.node("gemma3", store) as node:
        await served.run(node, [served.Request(served.source("s", tuple(range(3, 70)), 1))])
    return store.records

((key, record),) = asyncio.run(store_block()).items()
values = torch.frombuffer(bytearray(record[64:]), dtype=torch.float32)
weight_sum = sum(weight.sum().item() for weight in tiny_model(config, torch.float32).parameters())
block = {"settings": settings, "weight_sum": weight_sum, "key": key.hex(), "sample": values[::4099].tolist()}
Path("windowed-block.json").write_text(json.dumps(block, indent=2) + "\n")
PY

release 7b9ca38 <<'PY'
import asyncio, json, sys, tempfile, zipfile
from email import message_from_bytes
from pathlib import Path
import paceline, torch, transformers
from paceline.discovery.kube import connected
from paceline.engine import numerics
from tests.acceptance.sdk.wheels import SDK, build_wheel
from tests.congruence.engine_tiny import COMMON, tiny_model
from tests.congruence.test_sliding_windows import DictStore, answer, trimmed
from tests.kube_api import kube_api
from tests.unit.scaling.test_autoscaler import FakeCluster
assert paceline.__file__.startswith(sys.argv[1])
expected = {}

async def store_windows(family, **settings):
    settings = COMMON | {"head_dim": 4, "num_key_value_heads": 1, "sliding_window": 40} | settings
    config, store = transformers.AutoConfig.for_model(family, **settings), DictStore()
    await answer(trimmed(config), tuple(range(3, 104)), store, max_tokens=1)
    Path("windows", family).mkdir(parents=True)
    for key, content in store.records.items():
        Path("windows", family, key.hex()).write_bytes(content)
    weight_sum = sum(weight.sum().item() for weight in tiny_model(config, torch.float32).parameters())
    return {"settings": settings, "weight_sum": weight_sum}

numerics.numerics_class = lambda facts: "class-a"
expected["windows"] = {
    "gemma3_text": asyncio.run(store_windows("gemma3_text", sliding_window_pattern=2)),
    "mistral": asyncio.run(store_windows("mistral")),
}

async def autoscale(folder):
    async with kube_api(folder) as api, connected() as kube:
        cluster = FakeCluster(api, kube)
        await cluster.run(100)
        cluster.rate, cluster.capacity["verifier"] = 20, 3  # so that the new verifiers take a while to start
        await cluster.run(40)
        cluster.capacity["verifier"] = 99
        for cluster.rate in (20, 5):
            await cluster.run(200)
        await cluster.save_state()
        Path("autoscaler-lease.json").write_text(json.dumps(api.objects["leases"]["paceline-autoscaler"]) + "\n")
        cluster.restart_autoscaler()
        await cluster.run(30)
        expected["start_time"] = cluster.decisions[-1][1].message.rpartition("; ")[2]

with tempfile.TemporaryDirectory() as folder:
    asyncio.run(autoscale(Path(folder)))
    with zipfile.ZipFile(build_wheel(SDK, Path(folder, "sdk"))) as wheel:
        metadata = message_from_bytes(wheel.read("paceline_client-0.5.0.dist-info/METADATA"))
        expected["sdk"] = {name: metadata.get_all(name) for name in ("Name", "Requires-Python", "Requires-Dist")}
        expected["sdk_public_files"] = [name for name in wheel.namelist() if "/_" not in name and "-info/" not in name]
Path("expected.json").write_text(json.dumps(expected, indent=2) + "\n")
PY

release 7b9ca38 "$PYTHON_WITH_VLLM" <<'PY'
import asyncio, os, sys, tempfile, zipfile
from contextlib import closing
from dataclasses import replace
from pathlib import Path
import tests.vllm.conftest
import paceline, torch, transformers
from tests.vllm.cache_kit import ARGS, TINY, CacheConfig, LocalModel, Target, loading, new_verifier, save_tiny, verifier_config
assert paceline.__file__.startswith(sys.argv[1])
archive = Path("vllm.zip").absolute()
sizes = {"hidden_size": 16, "intermediate_size": 4, "num_hidden_layers": 2, "num_key_value_heads": 4, "head_dim": 256}

async def store(target):
    source, tokens = target.request(2, max_tokens=6, temperature=0)
    async with new_verifier(target, folder="prefixes") as verifier:
        assert await verifier.generate(source, tokens) == (tokens, 0)
        await verifier.until_written("folder", 2)

with tempfile.TemporaryDirectory() as folder:
    os.chdir(folder)
    model = save_tiny(Path("model"), transformers.LlamaConfig(**TINY | sizes)).requires_grad_(False)
    for name, weight in model.named_parameters():
        if "self_attn" in name:  # one channel per head is used, so that blocks of 1 MiB compress well
            channels = weight.T if "o_proj" in name else weight
            channels *= 8 * (torch.arange(len(channels)) % 256 == 5)[:, None]
        weight.copy_(weight.bfloat16() + 0.0)  # the sum removes negative zeros
    model.save_pretrained("model")
    settings = verifier_config("model", *ARGS, cache=CacheConfig(folder="unused"))
    with closing(loading.start(settings, LocalModel(Path("model"), "tiny"))) as engine:
        engine.info = replace(engine.info, numerics_class="class-a")
        asyncio.run(store(Target(engine, model, Path("model"))))
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_LZMA) as packed:
        for path in sorted(Path().rglob("*")):
            packed.write(path)
PY

release c02a330 <<'PY'
import asyncio, json, sys
from pathlib import Path
import paceline
from PIL import Image
from bench.lib.pictures import data_url
from tests.redis_servers import redis_client, redis_server, run_command
from tests.scripted_model import Script, frontend, scripted_workers
from tests.unit.chat.kit import ASK, CALL, THOUGHT
from tests.unit.chat.test_stored_responses import KEYS, TOOLS, respond
assert paceline.__file__.startswith(sys.argv[1])

async def store():
    script = Script(THOUGHT + "One moment.\n" + CALL)
    async with redis_server() as redis, scripted_workers(script) as workers, redis_client(redis.url) as client:
        async with frontend(workers | {"affinity_redis": redis.url, "response_store": {"shared": True}}, keys=KEYS) as served:
            ada = {"x-api-key": "ada"}
            image = {"role": "user", "content": [{"type": "input_image", "image_url": data_url(Image.new("RGB", (2, 2)))}]}
            earlier = [image, {"role": "assistant", "content": "A harbour."}]
            first = await respond(served, ada | {"x-request-id": "first"}, input=[*earlier, *ASK], tools=TOOLS)
            script.say = "At noon."
            result = {"type": "function_call_output", "call_id": first["output"][-1]["call_id"], "output": "12:00"}
            second = await respond(served, ada, input=[result], previous_response_id=first["id"], tools=TOOLS, stream=True)
            responses = [(await served.http.get(f"/v1/responses/{one['id']}", headers=ada)).json() for one in (first, second)]
            await respond(served, ada, input="Thanks.", previous_response_id=second["id"], tools=TOOLS, store=False)
        names = await run_command(client, "KEYS", "paceline-responses:*")
        entries = {name.decode(): (await run_command(client, "GET", name)).decode() for name in sorted(names)}
    Path("responses.json").write_text(json.dumps(entries, indent=2) + "\n")
    expected = {"responses": responses, "tools": TOOLS, "prompt_after_thanks": script.prompts[-1]}
    Path("expected.json").write_text(json.dumps(expected) + "\n")

asyncio.run(store())
PY

for case in head windows states images; do CASE=$case release c02a330 "$PYTHON_WITH_VLLM" <<'PY'
import asyncio, json, os, random, sys, tempfile, zipfile
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
import tests.vllm.conftest
import paceline, torch
from safetensors.torch import load_file, save_file
from paceline.engine import numerics
from paceline.types.images import ImageSpan, Pixels
from tests.congruence.vision_kit import save_qwen
from tests.unit.verifier.verifier_kit import opening
from tests.vllm.cache_kit import new_verifier, start_saved, tokens_of
from tests.vllm.head_kit import save_eagle3
from tests.vllm.kit import save_tiny
from tests.vllm.test_kv_connector_models import logprobs_of, save_windows
from tests.vllm.test_models import GATED_DELTA_NET
assert paceline.__file__.startswith(sys.argv[1])
numerics.numerics_class = lambda facts: "class-a"
case = os.environ["CASE"]
archive = Path(f"vllm-{case}.zip").absolute()
pixels = Pixels(32, 32, bytes(range(256)) * 12)

def make_compressible(path):
    """Random weights repeat with a period above the vocabulary's size, and keys and values use few channels."""
    weights = load_file(path)
    for name, weight in weights.items():
        if len(weight.unique()) > 331:
            weight = weight.flatten()[torch.arange(weight.numel()) % 331].view_as(weight)
        if "self_attn.k_proj" in name or "self_attn.v_proj" in name:
            weight = weight * (torch.arange(len(weight)) % (128 if case == "head" else 32) == 5)[:, None]
        if name.endswith("A_log"):  # so that a state remembers its whole prefix
            weight = torch.full_like(weight, -3.0)
        weights[name] = weight.bfloat16().float() + 0.0  # the sum removes negative zeros
    save_file(weights, path, {"format": "pt"})

async def store(target):
    block = target.engine.block_cache.layout.alignment
    tokens, images = random.Random(0).choices(range(256), k=max(block, 96) + 5), ()

    @asynccontextmanager
    async def verifier(**cache):
        nonlocal images
        async with new_verifier(target, **cache) as client:
            await (client.until_tiers_are_up() if cache else asyncio.sleep(0))
            if case == "images":
                client.service._image_store._engine = target.engine.images  # the kit does not serve them
                added = (await client.service._image_store.put(opening().cache_scope, bytes(32), pixels)).tokens
                tokens[3 : 3 + len(added)] = added
                images = (ImageSpan(bytes(32), 3, 3 + len(added)),)
            source = opening(tokens=tokens, images=images, max_tokens=4)
            yield client, await client.rounds(replace(source, sampling=replace(source.sampling, logprobs=1)))

    async with verifier(folder="prefixes") as (client, computed):
        await client.service._executor.save_recent_prompts()
        await client.drain()
    async with verifier(folder="prefixes") as (client, loaded):
        assert loaded[0].cached and tokens_of(loaded) == tokens_of(computed)
    expected = {"cached": loaded[0].cached, "output": tokens_of(computed), "logprobs": logprobs_of(computed)}
    return expected | {"prompt": tokens, "image": images[0][1:] if images else None}

with tempfile.TemporaryDirectory() as folder:
    os.chdir(folder)
    args = ["--max-model-len=1024"]
    match case:
        case "head": args += save_eagle3(Path()).args
        case "windows": save_windows(Path())
        case "states": save_tiny(Path("target"), GATED_DELTA_NET)
        case "images": save_qwen(Path("target")), args.append("--spec-method=mtp")
    for path in Path().glob("*/model.safetensors"):
        make_compressible(path)
    with start_saved(Path("target"), None, *args) as target:
        Path("expected.json").write_text(json.dumps(asyncio.run(store(target)) | {"args": args}))
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_LZMA) as packed:
        for path in sorted(Path().rglob("*")):
            packed.write(path)
PY
done
# 82cfeeb writes the same cache and run as 6cae906 (see README.md), so only one copy is kept.
rm -r home 82cfeeb/cache 82cfeeb/run 82cfeeb/cache.answers.jsonl 82cfeeb/prompts.jsonl
