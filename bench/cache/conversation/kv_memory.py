"""The resident memory of a KV store that has served one long request."""

import psutil
import torch
from paceline.engine.kv_cache.sizes import PAGE, count_pages
from paceline.engine.kv_cache.store import KVStore

from bench.cache.conversation.published import WINDOWED, bytes_read, costs_of
from bench.cache.conversation.weightless import SESSION, serve, table_for
from bench.lib import stats

TOKENS = 32_000
ANSWER_TOKENS = 200
MAX_RATIO = 1.25
_BUDGET_BYTES = 12 << 30  # ample, so that no shortage keeps the figure low


def measure() -> list[bool]:
    met = []
    for name in WINDOWED:
        resident = _resident_bytes(name)
        read = bytes_read(name, TOKENS)
        untrimmed = TOKENS * costs_of(name).shape.token_bytes
        print(f"{name}, MiB: resident {resident >> 20}, read {read >> 20}, with every token kept {untrimmed >> 20}")
        met.append(stats.at_most(f"{name}, KV memory relative to what its layers read", resident / read, MAX_RATIO))
    return met


def _resident_bytes(name: str) -> int:
    before: int = psutil.Process().memory_info().rss
    costs = costs_of(name)
    table = table_for(name, _BUDGET_BYTES)
    store = KVStore(
        costs.shape.layers,
        table,
        dtype=torch.bfloat16,
        device=torch.device("cpu"),
        windowed_layers=costs.windowed_layers,
    )

    def write(start: int, end: int) -> None:
        assert table.windows is not None
        assert store.window_pages is not None
        for index in range(start // PAGE, count_pages(end)):
            store.pages[table.session_pages(SESSION).pages[index]].fill_(1)
            store.window_pages[table.windows.pages(SESSION)[index]].fill_(1)

    serve(table, range(TOKENS - ANSWER_TOKENS), range(ANSWER_TOKENS), write)
    after: int = psutil.Process().memory_info().rss
    return after - before
