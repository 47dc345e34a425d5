"""Tenants take turns at the native engine's vision tower."""

from types import SimpleNamespace

from paceline.common.runtime.threads.compute import ComputeThread
from paceline.common.types.images import ImageSpan, Pixels
from paceline.engine.vision.images import StoredImage
from paceline.verifier.native.image_encoder import ImageEncoder
from paceline.verifier.native.verifier import ImageWait

from tests.support.waiting import until


class Engine:
    """Has a waiting session with one image for each of the tenants, and notes the order in which they end."""

    def __init__(self, tenants):
        self.tenants, self.served = tenants, []

    def take_image_waits(self):
        ledgers = (SimpleNamespace(opening=SimpleNamespace(tenant=tenant)) for tenant in self.tenants)
        return [ImageWait(SimpleNamespace(ledger=ledger, is_open=True), [ImageSpan(b"", 0, 1)]) for ledger in ledgers]

    def end_image_wait(self, session, duration_s):
        self.served.append(session.ledger.opening.tenant)

    def __getitem__(self, digest):
        return StoredImage(Pixels(1, 1, bytes(3)), (0,), None)

    def preprocess(self, image):
        return {}

    def encode(self, image, inputs, pause):
        image.embeddings = inputs


async def test_an_image_waits_for_one_of_another_tenants_64():
    engine, thread = Engine(["heavy"] * 64 + ["light"]), ComputeThread("engine")
    ImageEncoder(engine, engine, thread, lambda: None).start_new()
    await until(lambda: len(engine.served) == 65)
    thread.close()
    assert engine.served.index("light") == 1
