"""A learning cluster with one tenant that opted in and one that did not."""

import asyncio
import secrets
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from paceline.cache.targets import TargetCache
from paceline.common.files import completions
from paceline.drafters.versions.folder import LearningFolder
from paceline.drafters.versions.traffic import list_traffic
from paceline.training.learner.data import GENERAL
from paceline_client import AsyncClient, Generation, Speculation

from bench.lib import stats
from bench.lib.arguments import prompts
from bench.lib.checkout import RunningCluster, paceline_up
from bench.lib.machine import ROOT

LEARNING, STATIC = TENANTS = ("learning", "static")
DEFAULT = Speculation(continuations=False)
DRAFTER_ALONE = Speculation("fixed", 5, drafter="dspark", continuations=False)
NEW_DOMAIN = prompts(Path(__file__).parent / "prompts")


class LearningCluster:
    def __init__(self, running: RunningCluster, folder: Path, clients: dict[str, AsyncClient], max_tokens: int) -> None:
        self.running = running
        self.folder = LearningFolder(folder)
        self.num_served_tokens = 0  # that may be learned from
        self._clients = clients
        self._max_tokens = max_tokens
        self._consented: set[tuple[int, ...]] = set()
        self._outputs: dict[str, list[Sequence[int]]] = {}  # by prompt

    async def ask(
        self, tenant: str, prompt: str, speculation: Speculation = DEFAULT, *, salted: bool = True
    ) -> Generation:
        """A salted request is neither cached nor recorded."""
        response = await self._clients[tenant].generate(
            messages=[{"role": "user", "content": prompt}],
            temperature=0,
            max_tokens=self._max_tokens,
            speculation=speculation,
            cache_salt=secrets.token_hex() if salted else None,
        )
        self._outputs.setdefault(prompt, []).append(response.token_ids)
        if tenant == LEARNING and not salted:
            self.num_served_tokens += len(response.token_ids)
            self._consented.add((*response.started.prompt_token_ids, *response.token_ids))
        return response

    async def ask_all(
        self,
        tenant: str,
        texts: Sequence[str],
        speculation: Speculation = DEFAULT,
        *,
        salted: bool = True,
        concurrency: int = 8,
    ) -> list[Generation]:
        slots = asyncio.Semaphore(concurrency)

        async def ask(prompt: str) -> Generation:
            async with slots:
                return await self.ask(tenant, prompt, speculation, salted=salted)

        return await asyncio.gather(*map(ask, texts))

    async def check_outputs(self, texts: Sequence[str]) -> bool:
        """Compare every response to these prompts so far with plain decoding."""
        served = {prompt: list(self._outputs[prompt]) for prompt in texts if prompt in self._outputs}
        plain = await self.ask_all(STATIC, list(served), Speculation("off"), concurrency=32)
        differs = [
            output != reference.token_ids
            for outputs, reference in zip(served.values(), plain, strict=True)
            for output in outputs
        ]
        label = f"responses that differ from plain decoding: {sum(differs)} of {len(differs)}"
        return stats.bars({label: bool(differs) and not any(differs)})

    def check_consent(self) -> bool:
        folder = self.folder
        stored = [
            tuple(sample.input_ids.tolist())
            for manifest in folder.caches.glob("*/*/manifest.json")
            if manifest.parent.name != GENERAL  # completions of bundled prompts
            for sample in TargetCache.open(manifest.parent)
        ]
        files = [file for parent in (folder.traffic, *folder.runs.iterdir()) for file in list_traffic(parent)]
        stored += [each.prompt + each.tokens for file in files for each in completions.load(file.path).completions]
        num_foreign = sum(tokens not in self._consented for tokens in stored)
        label = f"stored samples that are not a response to the tenant that opted in: {num_foreign} of {len(stored)}"
        return stats.bars({label: bool(stored) and not num_foreign})


@asynccontextmanager
async def learning_cluster(folder: Path, max_tokens: int, *settings: str) -> AsyncIterator[LearningCluster]:
    async with AsyncExitStack() as stack:
        keys = Path(stack.enter_context(tempfile.TemporaryDirectory()), "keys.yaml")
        entries = "".join(f"pk-{tenant}-1234: {tenant}\n" for tenant in TENANTS)
        await asyncio.to_thread(keys.write_text, entries)
        settings += (f"router.api_keys_file={keys}", f"learner.tenants=[{LEARNING}]", f"learner.folder={folder}")
        running = stack.enter_context(paceline_up(ROOT, ["--learn", *(f"--set={setting}" for setting in settings)]))
        clients = {
            tenant: await stack.enter_async_context(AsyncClient(running.addresses["grpc"], api_key=f"pk-{tenant}-1234"))
            for tenant in TENANTS
        }
        yield LearningCluster(running, folder, clients, max_tokens)
