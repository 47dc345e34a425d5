"""A tiny target and draft model, and a draft worker that follows a learner's folder."""

import asyncio
import gc
from contextlib import asynccontextmanager
from functools import partial

import torch
import transformers
from paceline.common.config.draft import DraftConfig
from paceline.common.types.params import SamplingParams
from paceline.draft.assembly import assemble, compilers_of, describe
from paceline.draft.engine_thread import EngineThread
from paceline.draft.service import DraftService
from paceline.draft.versions import VersionLoader
from paceline.draft.worker import DraftWorker
from paceline.drafters.versions.folder import LearningFolder, checksum
from paceline.engine.loader.merge import merge_adapter
from paceline.training.adaptation.model import AdaptedModel
from tokenizers import Tokenizer

from tests.models.engine_tiny import tiny_model
from tests.support.waiting import until
from tests.unit.draft.draft_kit import INCARNATION, opening, task
from tests.unit.drafters.translation.kit import tokenizer_files
from tests.unit.training.learner.kit import version

SHAPE = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}


def save_model(folder, tokenizer="gpt2", **changes):
    files = tokenizer_files(tokenizer, seed=len(tokenizer))
    size = Tokenizer.from_buffer(files["tokenizer.json"]).get_vocab_size()
    config = transformers.LlamaConfig(vocab_size=size, eos_token_id=size - 1, **SHAPE | changes)
    tiny_model(config, torch.float32).save_pretrained(folder)
    for name, content in files.items():
        (folder / name).write_bytes(content)
    return str(folder)


@torch.no_grad()
def save_random_adapter(draft, folder):
    model = AdaptedModel(draft)
    for factor in model.factors.values():
        factor.normal_(std=0.1)
    model.save(folder)


def publish(folder, **states):
    """Give the versions with these numbers these states, as in ``serving=1``, and withdraw the others."""
    versions = tuple(
        version(number, state, checksum=checksum(folder.versions / f"learned-{number}"))
        for state, number in states.items()
    )
    folder.update(lambda state: state.changed(versions=versions))


class FollowingWorker:
    def __init__(self, config, offered, thread, **options):
        self.thread = thread
        self.worker = DraftWorker([entry.drafter for entry in offered], "auto", incarnation=INCARNATION)
        threads = {entry.drafter.name: thread for entry in offered if entry.has_engine}
        self.service = DraftService(self.worker, describe(config, offered, INCARNATION), threads=threads)
        self.loader = VersionLoader(config, offered, self.service, thread, compilers_of(offered), **options)

    async def until_loaded(self, *numbers):
        expected = {f"auto@learned-{number}" for number in numbers}
        await until(lambda: {name for name in self.worker.drafters if "@" in name} == expected, str(expected))

    async def propose(self, drafter, prompt):
        """Run one greedy round."""
        worker, lane = self.worker, drafter.replace("model", "auto")
        sampling = SamplingParams(temperature=0.0, max_tokens=100, ignore_eos=True)
        worker.open(opening(tokens=prompt, drafter=drafter, sampling=sampling), 0)
        worker.submit("r", task(prompt), 0)
        batch = worker.plan(lane, 0)
        ((_, result),) = worker.complete(batch, await self.thread.run(partial(worker.run, batch, lambda: 0)), 0)
        worker.release("s", 1)
        return result.outcome


@asynccontextmanager
async def following(config, **options):
    thread = EngineThread()
    running = FollowingWorker(config, await thread.run(partial(assemble, config, print)), thread, **options)
    loader = asyncio.create_task(running.loader.run())
    try:
        yield running
    finally:
        loader.cancel()
        await asyncio.wait([loader])
        thread.close()


def count_instances(kind):
    """Count without collecting garbage, which is the worker's job."""
    return sum(type(each) is kind for each in gc.get_objects())


async def check_a_version_comes_and_goes(root, engine, count_models):
    """``engine`` has the draft engine's settings, and ``count_models`` counts those in memory."""
    folder, prompt = LearningFolder(root / "learn"), (40, 41, 42)
    draft = save_model(root / "draft", initializer_range=0.1)
    save_random_adapter(draft, folder.versions / "learned-1")
    merge_adapter(root / "draft", folder.versions / "learned-1", root / "merged")

    def expected(name):
        model = transformers.AutoModelForCausalLM.from_pretrained(root / name)
        return tuple(model.generate(torch.tensor([prompt]), max_new_tokens=4, do_sample=False)[0, -4:].tolist())

    settings = {"model": draft, "dtype": "float32", "kv_tokens": 512, **engine}
    async with following(DraftConfig(engine=settings, learn_folder=str(folder.root))) as running:
        gc.collect()
        before = count_models()
        publish(folder, canary=1)
        await running.until_loaded(1)
        proposal = await running.propose("model@learned-1", prompt)
        assert (proposal.tokens, proposal.proposer_model_id) == (expected("merged"), "learned-1")
        assert count_models() == before + 1
        publish(folder)
        await until(lambda: count_models() == before, "its memory to be freed")
        assert (await running.propose("model", prompt)).tokens == expected("draft") != proposal.tokens
