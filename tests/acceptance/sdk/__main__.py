"""Checks the SDK as a distribution of its own, against a router with a fake engine.

The bars: it installs without a compiler in 30 s, and its wheel has at most 500 kB. It and the server can be installed
and removed in any order. Its tests pass on the oldest and newest versions that it declares. The guide's grpcurl and
Node examples work. The git URL names the last commit. --quick leaves out the server and the version ranges.
"""

import asyncio
import sys
import tempfile
from pathlib import Path

from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from bench.lib.small_cluster import small_cluster
from tests.acceptance.sdk import alone, beside_server, other_languages, versions
from tests.acceptance.sdk.wheels import SDK, build_wheel


def check(folder: Path, address: str, quick: bool) -> bool:
    wheel = build_wheel(SDK, folder / "sdk-wheel")
    met = other_languages.check(folder, address)
    met &= alone.check(folder, wheel, address)
    if not quick:
        met &= beside_server.check(folder, wheel, address)
        met &= versions.check(folder, wheel, address)
    return met


async def check_with_router(folder: Path, quick: bool) -> bool:
    async with small_cluster("fake", "fake") as (_, client):
        [address] = client._config.addresses
        return await asyncio.to_thread(check, folder, address, quick)


def main() -> int:
    with benchmark_run(base_parser(__doc__)) as arguments, tempfile.TemporaryDirectory() as scratch:
        met = asyncio.run(check_with_router(Path(scratch), arguments.quick))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
