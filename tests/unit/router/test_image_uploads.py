"""Tenants take turns at decoding and uploading images, and a stalled verifier holds up only its own uploads."""

import asyncio
import struct
import zlib

import pytest
from paceline.common.types.errors import DeadlineExceeded, InvalidRequest, Unavailable
from paceline.common.types.images import ImageSpan, ImageSupport, ImageTokens, PromptImage, SourceImage
from paceline.common.types.workers import VerifierInfo
from paceline.router.images.uploads import AVOID_S, ImageUploads
from paceline.router.rounds.workers.table import Workers
from paceline.text.pool import TextPool
from PIL import Image

from bench.lib.pictures import file_of
from tests.support.waiting import bounded, until

HEARTBEAT_TIMEOUT_S = 5.0
SMALL, LARGE = file_of(Image.new("1", (96, 64))), file_of(Image.new("1", (2100, 2100)))


@pytest.fixture(scope="module")
def pool():
    pool = TextPool()
    yield pool
    pool.close()


class Link:
    """A verifier that answers an upload only when the test lets it."""

    def __init__(self):
        self.received, self.answers, self.error = [], asyncio.Semaphore(0), None

    def answer(self, count=99):
        for _ in range(count):
            self.answers.release()

    async def missing_images(self, cache_scope, digests):
        return digests

    async def put_image(self, cache_scope, digest, pixels):
        self.received.append(cache_scope)
        await self.answers.acquire()
        if self.error:
            raise self.error
        return ImageTokens((7,))


class Cluster:
    def __init__(self, pool, **models):
        """``models`` has the model of each verifier, by its address."""
        self.now, self.num_images = 0.0, 0
        self.workers = Workers(draft_deadline_s=None, breaker_max_s=1.0)
        self.links = {address: Link() for address in models}
        for address, model in models.items():
            info = VerifierInfo("", model, "", "", 8, 100, "", images=ImageSupport(1, 64 * 64, ""))
            self.workers.verifier_up(address, info, "router", self.now)
        self.uploads = ImageUploads(pool, self.workers, self.links.get, lambda: self.now, HEARTBEAT_TIMEOUT_S)

    def send(self, tenant, file=SMALL, model="m"):
        self.num_images += 1
        image = SourceImage(0, "image", file, False, str(self.num_images), "")
        return asyncio.create_task(self.uploads.prepare(image, self.workers.resolve(model), tenant), eager_start=True)

    def pass_time(self, seconds, *heard_from):
        self.now += seconds
        for address in heard_from:
            self.workers.verifiers[address].record_heartbeat(0, self.now)


async def cancel(tasks):
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def test_a_small_image_waits_for_at_most_two_of_another_tenants_64(pool):
    cluster = Cluster(pool, a="m")
    link, heavy = cluster.links["a"], [cluster.send("heavy", LARGE) for _ in range(64)]
    light = cluster.send("light")
    await until(lambda: len(link.received) == 3)
    assert sorted(link.received) == ["heavy", "heavy", "light"]
    link.answer(3)
    assert (await bounded(light)).width == 96
    await until(lambda: sum(task.done() for task in heavy) == 2)
    assert {task.result().width for task in heavy if task.done()} == {2100}
    await cancel(heavy)


async def test_uploads_leave_a_silent_verifier_and_new_ones_avoid_it(pool):
    cluster = Cluster(pool, frozen="m", healthy="m")
    frozen, healthy = cluster.links.values()
    healthy.answer()
    uploads = [cluster.send("tenant") for _ in range(10)]
    await until(lambda: sum(task.done() for task in uploads) == 5 and len(frozen.received) == 2)
    cluster.pass_time(HEARTBEAT_TIMEOUT_S, "healthy")
    await bounded(asyncio.gather(*uploads, cluster.send("other")))
    assert (len(frozen.received), len(healthy.received)) == (2, 11)


async def test_the_only_verifier_of_a_model_is_waited_for_and_holds_up_no_other_model(pool):
    cluster = Cluster(pool, frozen="m", healthy="other")
    frozen, healthy = cluster.links.values()
    healthy.answer()
    waiting = [cluster.send(tenant) for tenant in "aaaabbbbcccc"]
    cluster.pass_time(HEARTBEAT_TIMEOUT_S, "healthy")
    await bounded(cluster.send("a", model="other"))
    assert not any(task.done() for task in waiting)
    frozen.answer()
    await bounded(asyncio.gather(*waiting))


async def test_a_verifier_whose_processor_times_out_is_avoided_for_a_while(pool):
    cluster = Cluster(pool, stuck="m", healthy="m")
    stuck, healthy = cluster.links.values()
    healthy.answer()
    uploads = [cluster.send("tenant") for _ in range(10)]
    await until(lambda: len(stuck.received) == 2)
    stuck.error = DeadlineExceeded("Deadline Exceeded")
    stuck.answer(1)
    await bounded(asyncio.gather(*uploads, cluster.send("tenant")))
    assert len(healthy.received) == 11
    stuck.error = None
    stuck.answer()
    cluster.pass_time(AVOID_S, "stuck", "healthy")
    await bounded(cluster.send("later"))
    assert stuck.received[-1] == "later"


async def test_a_session_stops_sending_its_images_to_a_silent_verifier(pool):
    cluster = Cluster(pool, frozen="m", healthy="m")
    image = PromptImage(SourceImage(0, "image", SMALL, False, "", ""), ImageSpan(b"", 0, 1), 96, 64, 0.0)
    sending = asyncio.create_task(cluster.uploads.send_missing(cluster.workers.verifiers["frozen"], "tenant", [image]))
    await until(lambda: cluster.links["frozen"].received)
    cluster.pass_time(HEARTBEAT_TIMEOUT_S, "healthy")
    with pytest.raises(Unavailable, match="stopped responding"):
        await bounded(sending)


def tiled_tiff(tile_side):
    """Return 16 by 16 pixels of 32 bits in one tile."""
    data = zlib.compress(bytes(4 * tile_side**2), 1)
    tags = {256: 16, 257: 16, 258: 32, 259: 8, 262: 1, 322: tile_side, 323: tile_side, 324: 8, 325: len(data)}
    entries = b"".join(struct.pack("<HHII", tag, 4, 1, value) for tag, value in tags.items())
    return struct.pack("<4sI", b"II*\0", 8 + len(data)) + data + struct.pack("<H", len(tags)) + entries + bytes(4)


async def test_a_file_that_holds_far_more_than_it_declares_is_refused(pool):
    cluster = Cluster(pool, v="m")
    cluster.links["v"].answer()
    with pytest.raises(InvalidRequest, match="Could not process image"):
        await cluster.send("a", tiled_tiff(9600))
    await cluster.send("a", tiled_tiff(256))
