"""A thread beside the engine's loop may raise, end or hang, and the verifier never waits for it forever."""

import asyncio
import threading
from contextlib import closing, contextmanager

import pytest
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.common.types.images import ImageTokens, Pixels
from paceline.engine.interface import AddedImage
from paceline.engine.kv_cache.block_cache import CacheDescription
from paceline.engine.kv_cache.block_layout import BlockLayout, LayerGroup, Part
from paceline.engine.round_engine import EngineFailed
from paceline.verifier.delegating.process.calls import CallFailed
from paceline.verifier.ledger import SessionLedger
from paceline.verifier.tiers.chain import Chain

from tests.support.waiting import PATIENCE_S, bounded
from tests.unit.verifier.round_engine_kit import ScriptedRoundEngine, in_thread
from tests.unit.verifier.verifier_kit import opening

PIXEL = Pixels(1, 1, bytes(3))
ADDED = AddedImage(ImageTokens((4, 5), "", "\n"), 12)
LAYOUT = BlockLayout((LayerGroup(2, 64),), ((Part("", 64),),), alignment=2, hash_tokens=2)


def prefix_of(remote):
    chain = Chain(LAYOUT, SessionLedger(opening(tokens=[1, 2, 3])))
    chain.update()
    return remote.block_cache.new_prefix(chain)


CALLS = {
    "add": lambda remote: asyncio.to_thread(remote.images.add, b"digest", PIXEL),
    "remove": lambda remote: asyncio.to_thread(remote.images.remove, [b"digest"]),
    "look_up": lambda remote: prefix_of(remote).look_up(),
    "read": lambda remote: prefix_of(remote).read([]),
}


class Scripted:
    """An engine's images, block cache and prefix. Each kind of call runs ``action`` in the thread that serves it."""

    description = CacheDescription(LAYOUT)

    def __init__(self, action):
        self.action = action

    def add(self, digest, pixels):
        return self.action() or ADDED

    def remove(self, digests):
        self.action()

    def new_prefix(self, cache_scope, tokens, images):
        return self

    def count_resident(self, limit):
        return self.action() or limit

    def count_in_use(self, limit):
        return 0

    def read(self, blocks, offsets):
        return 1

    def finish_read(self):
        pass

    def start_copies(self):
        pass

    def wait_for_copy(self):
        return self.action() or 0.5


@contextmanager
def served(action, timeout_s=PATIENCE_S):
    scripted = Scripted(action)
    with in_thread(ScriptedRoundEngine(), scripted, scripted, timeout_s) as remote:
        receiving = asyncio.create_task(remote.block_cache.run())
        try:
            yield remote
        finally:
            receiving.cancel()


async def assert_the_engine_has_failed(remote, stream):
    async def receive_all():
        while True:
            await stream.receive()

    with pytest.raises(EngineFailed):
        await bounded(receive_all())
    for call in CALLS.values():
        with pytest.raises(Unavailable, match="has ended"):
            await bounded(call(remote))


@pytest.mark.parametrize("error", [KeyError("digest"), OSError("no memory"), SystemExit("panic")], ids=repr)
async def test_an_exception_fails_only_its_call(error, caplog):
    errors = [error] * len(CALLS)

    def raise_once_for_each():
        if errors:
            raise errors.pop()

    with served(raise_once_for_each) as remote:
        with pytest.raises(InvalidRequest, match=f"processor refused it: .*{error.args[0]}"):
            await CALLS["add"](remote)
        await CALLS["remove"](remote)
        assert "failed to free 1 images" in caplog.text
        for name in ("look_up", "read"):
            with pytest.raises(CallFailed, match=error.args[0]):
                await CALLS[name](remote)
        assert [await call(remote) for call in CALLS.values()] == [ADDED, None, (2, 2, 0), (1, 0.5)]


@pytest.mark.parametrize("name", ["add", "look_up"])
async def test_a_thread_that_cannot_reply_stops_the_engine(name, caplog):
    with served(object) as remote, closing(await remote.connect()) as stream:  # no message can hold that
        with pytest.raises(Unavailable):
            await bounded(CALLS[name](remote))
        await assert_the_engine_has_failed(remote, stream)
    assert "thread failed" in caplog.text


@pytest.mark.parametrize("name", CALLS)
async def test_a_thread_that_hangs_stops_the_engine(name, caplog):
    released = threading.Event()
    with served(released.wait, timeout_s=0.05) as remote, closing(await remote.connect()) as stream:
        with pytest.raises(Unavailable):
            await bounded(CALLS[name](remote))
        await assert_the_engine_has_failed(remote, stream)
    released.set()
    assert "has not answered a call for 0.05 s" in caplog.text
