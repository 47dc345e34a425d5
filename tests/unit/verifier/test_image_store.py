"""A verifier's images stay within their budget, and no tenant takes all of it or all turns at the processor."""

import asyncio
import threading

import pytest
from paceline.common.types.errors import InvalidRequest, Overloaded
from paceline.common.types.images import ImageSpan, ImageSupport, ImageTokens, Pixels
from paceline.common.types.messages import SessionOpen
from paceline.common.types.params import SamplingParams
from paceline.engine.interface import AddedImage
from paceline.verifier.image_store import ImageStore

from tests.support.waiting import until

BUDGET = 80


class Verifier:
    """A store and its engine. An image's name is its digest, and its size is that of its pixels."""

    def __init__(self):
        self.held, self.added, self.in_use = {}, [], set()
        self.processor = threading.Lock()
        self.store = ImageStore(self, ImageSupport(1, 100, ""), BUDGET, lambda: self.in_use)

    def add(self, digest, pixels):
        self.held[digest] = name = chr(pixels.rgb[0])
        self.added.append(name)
        with self.processor:
            return AddedImage(ImageTokens((7,)), len(pixels.rgb))

    def remove(self, digests):
        for digest in digests:
            del self.held[digest]

    @property
    def names(self):
        return "".join(self.held.values())

    async def put(self, scope, names, size):
        for name in names:
            await self.store.put(scope, name.encode(), Pixels(size, 1, name.encode() * size))

    def open(self, tenant, names):
        images = tuple(ImageSpan(name.encode(), index, index + 1) for index, name in enumerate(names))
        opening = SessionOpen(
            session_id=names,
            lease_epoch=1,
            router_id="router",
            tokens=(7,) * len(names),
            prompt_len=len(names),
            sampling=SamplingParams(max_tokens=1),
            tenant=tenant,
            images=images,
        )
        self.in_use |= {image.digest for image in self.store.bind(opening).images}


async def test_an_image_that_can_never_fit_is_invalid_and_evicts_nothing():
    verifier = Verifier()
    await verifier.put("other", "abcde", 10)
    with pytest.raises(InvalidRequest, match=r"at most 80 bytes .*cache_bytes.* got 81 bytes"):
        await verifier.put("tenant", "x", BUDGET + 1)
    assert verifier.names == "abcde"


async def test_an_image_that_must_wait_for_running_requests_evicts_nothing():
    verifier = Verifier()
    await verifier.put("other", "abc", 20)
    verifier.open("other", "ab")
    with pytest.raises(Overloaded):
        await verifier.put("tenant", "x", 41)
    assert verifier.names == "abc"
    await verifier.put("tenant", "y", 40)
    assert verifier.names == "aby"


async def test_images_that_can_never_fit_together_are_invalid():
    verifier = Verifier()
    await verifier.put("tenant", "abc", 30)
    with pytest.raises(InvalidRequest, match="got 90 bytes"):
        verifier.store.missing("tenant", [b"a", b"b", b"c"])
    with pytest.raises(InvalidRequest, match="got 90 bytes"):
        verifier.open("tenant", "abc")
    assert verifier.store.missing("tenant", [b"a", b"b"]) == [b"a"]
    verifier.open("tenant", "bcbc")  # a repeated image is stored once


async def test_one_tenants_sessions_leave_room_for_anothers():
    verifier = Verifier()
    await verifier.put("heavy", "abcdefgh", 10)
    for name in "abcdefg":
        verifier.open("heavy", name)
    with pytest.raises(Overloaded):
        verifier.open("heavy", "h")
    await verifier.put("light", "x", 10)
    verifier.open("light", "x")
    assert verifier.names == "abcdefgx"


async def test_a_single_session_may_fill_the_budget():
    verifier = Verifier()
    await verifier.put("tenant", "ab", 40)
    for _ in range(2):  # as its choices do
        verifier.open("tenant", "ab")
    assert len(verifier.in_use) == 2


async def test_tenants_take_turns_at_the_processor_whatever_their_cache_salts():
    verifier = Verifier()
    heavy = [verifier.put(f"heavy\0{name}", name, 1) for name in "abcdef"]
    with verifier.processor:
        puts = asyncio.gather(*heavy, verifier.put("light", "x", 1))
        await until(lambda: verifier.added)
    await puts
    assert "".join(verifier.added) == "axbcdef"
