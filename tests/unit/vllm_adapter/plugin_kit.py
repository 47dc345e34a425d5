"""Real draft services, and a stand-in for vLLM's step that drives the plugin's client."""

import asyncio
from contextlib import asynccontextmanager, closing
from dataclasses import replace

from paceline.common.config.draft import DraftConfig
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.runtime.rpc.trust import OPEN
from paceline.common.runtime.worker.lifecycle import create_worker_server
from paceline.common.types.vocabulary import VocabularyDigest
from paceline.common.types.workers import Side, VerifierInfo
from paceline.draft.assembly import OfferedDrafter, describe
from paceline.draft.service import SERVICE_NAME, DraftService, add_to
from paceline.draft.worker import DraftWorker
from paceline.v1 import common_pb2 as common
from paceline.vllm_adapter.plugin.client import DraftClient, NewTokens
from paceline.vllm_adapter.plugin.options import parse_options

from tests.support.waiting import FOREVER_S, bounded, until

K = 4
PROMPT = (1, 2, 3)
TARGET = VerifierInfo("", "target", "", "", 10_000, 4096, "target", vocabulary=VocabularyDigest.of({0: "a", 1: "b"}))


def reserve():
    """Hold a port, which refuses connections except while ``serving`` runs on it."""
    return closing(Reservation("port", "127.0.0.1", 0))


@asynccontextmanager
async def serving(port, *drafters, model=None, trust=OPEN, incarnation="first", observe=None, **limits):
    """Serve a draft worker whose default is the first drafter. ``model`` describes that drafter's model."""
    models = [model or common.ModelDescription(), *(common.ModelDescription() for _ in drafters[1:])]
    offered = list(map(OfferedDrafter, drafters, models))
    description = describe(DraftConfig(default_drafter=drafters[0].name), offered, incarnation)
    worker = DraftWorker(drafters, drafters[0].name, incarnation=incarnation, **limits)
    service = DraftService(worker, description, observe=observe)
    server = create_worker_server(port, trust, Side.DRAFT, SERVICE_NAME, add_to(service))
    await server.start()
    service.start()
    try:
        yield worker, service
    finally:
        await service.stop()
        await server.stop(0)


class Steps:
    """Holds requests' tokens as vLLM's model runner does, and counts the reads of them."""

    def __init__(self, client):
        self.client = client
        self.tokens = {}
        self.num_reads = 0
        self.window = 1000

    def add(self, request_id="a", tokens=PROMPT, max_tokens=100_000):
        self.tokens[request_id] = list(tokens)
        self.client.add(request_id, tokens, len(tokens), max_tokens)

    async def step(self, committed=(7,)):
        """Commit tokens to every request, and return the drafts."""
        for tokens in self.tokens.values():
            tokens.extend(committed)
        return await bounded(asyncio.to_thread(self.propose))

    def propose(self):
        return self.client.propose(list(self.tokens), K, self._read)

    async def until_drafted(self):
        """Step until every request gets the draft that a CountingDrafter makes after all of its tokens."""

        async def drafted():
            drafts = await self.step()
            expected = {name: tuple(range(len(tokens), len(tokens) + K)) for name, tokens in self.tokens.items()}
            assert drafts.items() <= expected.items()
            return drafts == expected

        await until(drafted, "drafts for every request")

    async def is_skipped(self):
        """Step, and return whether the step left the device and the pool alone."""
        before = self.num_reads
        await self.step()
        return self.num_reads == before

    def _read(self, starts):
        self.num_reads += 1
        unread = {name: self.tokens[name][start:] for name, start in starts.items()}
        return {name: NewTokens(new[: self.window], len(new) <= self.window) for name, new in unread.items()}


@asynccontextmanager
async def stepping(*ports, addresses=None, vocab_size=TARGET.vocab_size, **options):
    """Under the default deadline, a step that waits for a silent worker fails its test."""
    values = {"drafts": [port.address for port in ports], "deadline_ms": 1e3 * FOREVER_S} | options
    client = DraftClient(parse_options(values), replace(TARGET, vocab_size=vocab_size), addresses)
    try:
        yield Steps(client)
    finally:
        await asyncio.to_thread(client.close)
