"""A tiny reasoning model that says what a script tells it to, served by a real verifier, draft worker and router."""

import copy
import random
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from functools import cache

import httpx
import torch
from paceline.common.config.draft import DraftConfig
from paceline.common.config.router import RouterConfig
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.draft import assembly as draft_assembly
from paceline.draft import service as draft_service
from paceline.draft.worker import DraftWorker
from paceline.drafters.model import ModelDrafter
from paceline.engine.assembly import LoadedEngine
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.fake.tokenizer import IM_END, IM_START, fake_tokenizer_files
from paceline.router.grpc.service import grpc_ingress
from paceline.router.http.app import http_app
from paceline.router.http.responses.conversations import Conversations
from paceline.router.router import Router
from paceline.router.serve.replica import Replica
from paceline.router.tenants.auth import OPEN
from paceline.text.codec import TextCodec
from paceline.verifier import assembly as verifier_assembly
from paceline.verifier import service as verifier_service
from paceline_client import AsyncClient
from starlette.applications import Starlette
from tokenizers import AddedToken, Tokenizer

from bench.lib.small_cluster import connected, serving
from tests.support.waiting import PATIENCE_S, PATIENT_ROUTER

MODEL_ID = "scripted"
MARKERS = ("<think>", "</think>", "<tool_call>", "</tool_call>")
CONTEXT_LENGTH = 32768
# Has Hermes tool calls and a thinking switch, keeps the reasoning of the history, and allows one system message.
TEMPLATE = r"""
{%- if tools %}{{ '<|im_start|>tools\n' ~ tools | tojson ~ '<|im_end|>\n' }}{% endif %}
{%- for message in messages %}
  {%- if message.role == 'system' and not loop.first %}{{ raise_exception('only one system message') }}{% endif %}
  {{- '<|im_start|>' ~ message.role ~ '\n' }}
  {%- if message.reasoning_content %}{{ '<think>\n' ~ message.reasoning_content ~ '\n</think>\n\n' }}{% endif %}
  {{- message.content }}
  {%- for call in message.tool_calls %}
    {{- '<tool_call>' ~ {'name': call.function.name, 'arguments': call.function.arguments} | tojson ~ '</tool_call>' }}
  {%- endfor %}
  {{- '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
  {{- '<|im_start|>assistant\n' }}
  {%- if enable_thinking is false %}{{ '<think>\n\n</think>\n\n' }}{% endif %}
{%- endif %}
""".strip()
# Like DeepSeek-R1's, it opens the reasoning block and has no switch. Its tool-call format is unknown.
OPENING_TEMPLATE = r"""
{%- for message in messages %}{{ '<|im_start|>' ~ message.role ~ '\n' ~ message.content ~ '<|im_end|>\n' }}{% endfor %}
{{- '<|im_start|>assistant\n<think>\n' }}
""".strip()


@cache
def tokenizer_files(template=TEMPLATE, markers=MARKERS, special=False):
    """Return a byte-level tokenizer with ``markers`` as added tokens."""
    files = fake_tokenizer_files()
    tokenizer = Tokenizer.from_buffer(files["tokenizer.json"])
    tokenizer.add_tokens([AddedToken(text, special=special, normalized=False) for text in markers])
    return files | {"tokenizer.json": tokenizer.to_str().encode(), "chat_template.jinja": template.encode()}


@dataclass
class Script:
    """``say`` is the assistant's whole turn, or a function of the conversation's text that returns it."""

    say: str | Callable[[str], str] = ""
    prompts: list[str] = field(default_factory=list)  # the conversations that the target saw
    pause_after: str = ""  # the target waits for ``proceed`` once its turn ends with this
    proceed: threading.Event = field(default_factory=threading.Event)
    reasoning_end: str = "</think>"


class ScriptedEngine(FakeEngine):
    """Follows the script. If a grammar or a budget takes it off the script, it ends its output as soon as it may."""

    def __init__(self, script, codec, *, is_draft=False):
        options = FakeOptions(order=CONTEXT_LENGTH, vocab_size=codec.vocab_size, quality=0.5 if is_draft else 1.0)
        super().__init__(options, model_id="scripted-draft" if is_draft else MODEL_ID, sleep=None)
        self._script = script
        self._is_draft = is_draft
        self._encode = cache(lambda text: codec.encode(text, special=False))
        self._spelled = {(): ("", codec.detokenizer(special=True))}
        self._off_script = torch.zeros(codec.vocab_size)
        self._off_script[[ord("1"), ord("]"), ord("}"), ord('"'), IM_END]] = torch.arange(1.0, 6.0) * 30

    def _spell(self, tokens):
        """Detokenise, continuing from the previous token if possible, or a turn would take quadratic time."""
        if tokens not in self._spelled:
            known = tokens[:-1] if tokens[:-1] in self._spelled else ()
            text, detokenizer = self._spelled[known]
            detokenizer = copy.copy(detokenizer)
            self._spelled[tokens] = text + "".join(map(detokenizer.feed, tokens[len(known) :])), detokenizer
        return self._spelled[tokens][0]

    def next_logits(self, tokens):
        tokens = tuple(tokens)
        start = len(tokens) - tokens[::-1].index(IM_START) - 1 if IM_START in tokens else 0
        conversation = self._spell(tokens[:start])
        said = self._spell(tokens[start:]).removeprefix("<|im_start|>assistant\n")
        script = self._script
        if not self._is_draft:
            if script.prompts[-1:] != [conversation]:
                script.prompts.append(conversation)
            if script.pause_after and said.endswith(script.pause_after):
                assert script.proceed.wait(PATIENCE_S)
        text = script.say(conversation) if callable(script.say) else script.say
        if not text.startswith(said) and script.reasoning_end in said:  # the reasoning was cut short or skipped
            text, said = (part.rpartition(script.reasoning_end)[2].lstrip("\n") for part in (text, said))
        logits = self._off_script.clone()
        if text.startswith(said) and text != said:
            wrong = self._is_draft and len(tokens) % 7 == 0
            logits[ord("?") if wrong else self._encode(text[len(said) :])[0]] = 300.0
        return logits


@dataclass
class Frontend:
    router: Router
    address: str  # of the gRPC API
    http: httpx.AsyncClient
    sdk: AsyncClient
    app: Starlette  # that ``http`` calls


@asynccontextmanager
async def scripted_workers(script, files=None, *, old_verifier=False):
    """Yield the settings that connect a router to a scripted verifier and draft worker. Scripts must be ASCII."""
    files = files or tokenizer_files()
    codec = TextCodec(files)
    loaded = LoadedEngine(ScriptedEngine(script, codec), files)
    verifier = verifier_assembly.build_verifier(VerifierConfig(engine=TargetEngineConfig(model="fake:")), loaded, "v-1")
    description = verifier_assembly.describe(verifier, loaded)
    if old_verifier:
        description.capabilities.ClearField("declared_options")
    compiler = verifier_assembly.build_grammar_compiler(loaded)
    verifying = verifier_service.VerifierService(verifier, loaded.engine, description, files, compiler=compiler)
    # This drafter has no grammar compiler, so its drafts can also break the grammar.
    drafter = ModelDrafter(ScriptedEngine(script, codec, is_draft=True))
    offered = [draft_assembly.OfferedDrafter(drafter, description.model, CONTEXT_LENGTH)]
    config = DraftConfig(default_drafter="model")
    worker = DraftWorker([drafter], "model", incarnation="d-1")
    drafting = draft_service.DraftService(worker, draft_assembly.describe(config, offered, "d-1"))
    async with AsyncExitStack() as stack:
        addresses = []
        for module, service in ((verifier_service, verifying), (draft_service, drafting)):
            server = WorkerServer("127.0.0.1", 0, services=(module.SERVICE_NAME,), add=module.add_to(service))
            addresses.append(await stack.enter_async_context(serving(server, service)))
        stack.callback(script.proceed.set)
        yield {"verifiers": addresses[:1], "drafts": addresses[1:], **PATIENT_ROUTER}


@asynccontextmanager
async def frontend(settings, *, keys=OPEN, spans=None, outage_wait_s=PATIENCE_S):
    config = RouterConfig(**settings)
    router = await (
        Router.connect(config, keys=keys, spans=spans) if spans else connected(config, random.SystemRandom(), keys)
    )
    ingress = grpc_ingress(router, keys, "127.0.0.1", 0, max_calls=64, shared=False, keep_alive_s=config.keep_alive_s)
    address = f"127.0.0.1:{await ingress.start()}"
    conversations = Conversations(config, outage_wait_s)
    app = http_app(
        router,
        keys,
        unknown_fields=config.unknown_fields,
        keep_alive_s=config.keep_alive_s,
        conversations=conversations,
    )
    transport = httpx.ASGITransport(app)
    try:
        async with (
            httpx.AsyncClient(transport=transport, base_url="http://router", timeout=PATIENCE_S) as http,
            AsyncClient(address, timeout=PATIENCE_S) as sdk,
        ):
            yield Frontend(router, address, http, sdk, app)
    finally:
        await ingress.stop(0)
        await router.close()
        await conversations.close()


@dataclass
class RunningReplica:
    replica: Replica
    address: str  # of gRPC
    http_port: int

    @property
    def url(self):
        return f"http://127.0.0.1:{self.http_port}"


@asynccontextmanager
async def running_replica(settings):
    """A router as Ray Serve runs it, on real ports."""
    with closing(Reservation("grpc", "127.0.0.1", 0)) as rpc, closing(Reservation("http", "127.0.0.1", 0)) as http:
        config = RouterConfig(**settings)
        replica = Replica(config, rpc.port, http.port, lambda config, texts: Router.connect(config, texts=texts))
        await replica.start(PATIENCE_S)
        try:
            yield RunningReplica(replica, rpc.address, http.port)
        finally:
            await replica.stop(linger_s=0)


@asynccontextmanager
async def scripted_cluster(script, files=None, *, keys=OPEN, **settings):
    async with scripted_workers(script, files) as workers, frontend(workers | settings, keys=keys) as served:
        yield served
