"""An event loop whose clock a test can advance."""

import asyncio


class SkippingLoop(asyncio.SelectorEventLoop):
    skipped_s = 0.0

    def time(self):
        return super().time() + self.skipped_s
