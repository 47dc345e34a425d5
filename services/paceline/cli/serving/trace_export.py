"""Tells the user of ``paceline serve`` where traces go, and when they stop or start arriving."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from paceline.common.config.common import Telemetry
from paceline.telemetry.export_status import ExportStatus, check_export

CHECK_INTERVAL_S = 10.0
_EXPORT_LOGGERS = ("opentelemetry.exporter", "paceline.telemetry.sdk")


@asynccontextmanager
async def reporting_export(
    config: Telemetry, report: Callable[[str], None], interval_s: float = CHECK_INTERVAL_S
) -> AsyncIterator[None]:
    """Report the state before the block, and each change during it. Without a collector, nothing is reported."""

    async def check(previous: ExportStatus) -> ExportStatus:
        status = await asyncio.to_thread(check_export, config)
        if status != previous:
            report(str(status))
        return status

    async def watch(status: ExportStatus) -> None:
        while status.destination:
            await asyncio.sleep(interval_s)
            status = await check(status)

    first = await check(ExportStatus())
    # The autoscaler exports from this process, and Python prints the records of a logger without any handler.
    for name in _EXPORT_LOGGERS if first.destination else ():
        logging.getLogger(name).addHandler(logging.NullHandler())
    watcher = asyncio.create_task(watch(first))
    try:
        yield
    finally:
        watcher.cancel()
