"""Starts a cluster's child processes concurrently and stops them in stages."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from paceline.common.runtime.programs.process import ReadyLine
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.local.child import Child, Observer, ProcessSpec

DependentSpec = Callable[[Mapping[str, str]], ProcessSpec]
"""Builds a child's specification from the other children's addresses, by name."""


class Supervisor:
    """Owns the children of one cluster. Their logs go to ``log_dir/NAME.log``."""

    def __init__(self, log_dir: Path, *, observe: Observer = lambda *_: None, grace_s: float = 10.0) -> None:
        self.log_dir = log_dir
        self.grace_s = grace_s
        self.children: dict[str, Child] = {}
        self._observe = observe

    async def start(self, *specs: ProcessSpec, last: DependentSpec | None = None) -> list[ReadyLine]:
        """Start the children concurrently, and ``last`` as soon as all the others have bound their ports.

        If one fails, the others are stopped and its StartFailed is raised.
        """
        children = [self.add(spec) for spec in specs]
        tasks = [asyncio.create_task(child.start()) for child in children]
        if last is not None:
            tasks.append(asyncio.create_task(self._start_last([*self.children.values()], last)))
        try:
            return list(await asyncio.gather(*tasks))
        except BaseException:
            await cancel_and_wait(*tasks)
            await self.stop()
            raise

    async def _start_last(self, others: Sequence[Child], last: DependentSpec) -> ReadyLine:
        addresses = {child.spec.name: await child.wait_for_address() for child in others}
        return await self.add(last(addresses)).start()

    def add(self, spec: ProcessSpec) -> Child:
        """Take ownership of a child that the caller starts."""
        assert spec.name not in self.children, spec.name
        self.children[spec.name] = child = Child(spec, self.log_dir / f"{spec.name}.log", self._observe)
        return child

    def prepare_to_stop(self) -> None:
        for child in self.children.values():
            child.prepare_to_stop()

    async def stop(self) -> None:
        self.prepare_to_stop()
        for stage in sorted({child.spec.stop_stage for child in self.children.values()}):
            members = [child for child in self.children.values() if child.spec.stop_stage == stage]
            await asyncio.gather(*(child.stop(self.grace_s) for child in members))

    def kill_now(self) -> None:
        for child in self.children.values():
            child.kill_now()
