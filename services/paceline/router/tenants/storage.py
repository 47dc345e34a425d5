"""Opens the stores of a router's budgets and rate limits, and reports what they cannot keep."""

import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.client import RedisClient
from paceline.common.runtime.machine.mounts import MOUNT_TABLE, mount_of
from paceline.common.types.workers import CacheTier
from paceline.router.shared_state import CARRY_OVER, former_redis_url, is_network_redis, local_folder
from paceline.router.state_server import state_client
from paceline.router.tenants.auth import Keys
from paceline.router.tenants.budgets.file_store import SqliteCounters
from paceline.router.tenants.budgets.former_store import former_stores
from paceline.router.tenants.budgets.ledger import BudgetLedger
from paceline.router.tenants.budgets.redis_store import RedisCounters, budget_namespace
from paceline.router.tenants.budgets.stores import CounterStore
from paceline.router.tenants.receipt_stores import (
    FormerReceipts,
    ReceiptStore,
    RedisReceipts,
    ReplicatedReceipts,
    SqliteReceipts,
)
from paceline.router.tenants.shared_rates import SharedRates


def durability_warning(config: RouterConfig, mount_table: Path = MOUNT_TABLE) -> str:
    """Return why budget usage would not outlive this router's container or a reboot, or an empty string."""
    folder = _budget_folder(config)
    place = mount_of(folder, mount_table).temporary_place
    if not place or is_network_redis(config.state_redis):
        return ""
    return (
        f"budgets will reset when this router is replaced: {folder} is {place}; "
        "set state_redis, or put budget_state_folder on a persistent volume"
    )


def _budget_folder(config: RouterConfig) -> Path:
    return local_folder(config, "budgets", configured=config.budget_state_folder, source_file=config.api_keys_file)


class TenantStorage:
    """Creates no file or connection until a budget or a rate limit needs one."""

    def __init__(self, config: RouterConfig, keys: Keys, mount_table: Path = MOUNT_TABLE) -> None:
        folder, timeout_s = _budget_folder(config), config.budget_timeout_s
        # On a local disk, containers share one file although their host names differ.
        host = "" if mount_of(folder, mount_table).is_local else socket.gethostname()
        self._keys = keys
        self._file = SqliteCounters(folder, timeout_s, host)
        self._warning = durability_warning(config, mount_table)
        self._rates = SharedRates(config) if config.state_redis else None
        counters: list[CounterStore] = [self._file]
        receipts: list[ReceiptStore] = [SqliteReceipts(folder, timeout_s, host)]
        if config.state_redis:
            counters.append(RedisCounters(state_client(config, "budgets", timeout_s), budget_namespace(config)))
            receipts.insert(0, RedisReceipts(state_client(config, "receipts", timeout_s)))
        if former_url := former_redis_url(config):
            receipts.append(FormerReceipts(RedisClient(former_url, budget_s=timeout_s, purpose=CARRY_OVER)))
        self.receipts = ReplicatedReceipts(*receipts)
        self._required = counters[-1].name if config.budget_on_store_error == "refuse" else ""
        self.ledger = BudgetLedger(
            [*counters, *former_stores(config)],
            tenants=lambda: keys.tenants_with_budgets,
            required_store=self._required,
            shared_store=RedisCounters.name,
        )

    async def start(self) -> None:
        self.ledger.start()
        if self._rates is not None:
            await self._rates.start()
            self._keys.rate_store = self._rates

    async def close(self) -> None:
        await self.ledger.close()
        await self.receipts.close()
        if self._rates is not None:
            await self._rates.close()

    def redis_states(self) -> list[CacheTier]:
        return [replace(self._rates.client.state(), name="state")] if self._rates else []

    def stats(self) -> dict[str, Any]:
        budgets = {
            "warning": self._warning if self._keys.tenants_with_budgets else "",
            "refusing": self._required in self.ledger.unavailable_stores,
            "corrupt_files": self._file.corrupt_files,
        }
        return {"unavailable_budget_stores": sorted(self.ledger.unavailable_stores), "budgets": budgets}
