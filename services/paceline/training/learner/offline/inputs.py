"""Resolves and checks what ``paceline adapt`` is given, before any time is spent on generating."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from random import Random

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.workers import AUTO
from paceline.engine.devices import require_device
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.loader import names, resolver
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.engine.loader.tokenizer import has_chat_template
from paceline.local import catalogue
from paceline.local.auto_draft import choose_draft
from paceline.local.spec import NO_MODEL, SELF, ClusterSpec
from paceline.training.adaptation.answers import bundled_conversations
from paceline.training.adaptation.scores import MIN_SCORED
from paceline.training.adaptation.seen_prompts import opening_digest, read_seen
from paceline.training.capture.conversations import Conversation, read_conversations
from paceline.training.learner.offline.budget import MIN_CONVERSATIONS
from paceline.training.learner.offline.options import Options

_MAX_CONVERSATIONS = 100_000  # more than a week of answers on a CPU


@dataclass(frozen=True, slots=True)
class Inputs:
    target: LocalModel
    draft_name: str
    draft: LocalModel  # where training starts
    default_draft: LocalModel | None  # the draft model that `serve` chooses
    conversations: Sequence[Conversation]
    seen: frozenset[str]  # the digests of those that ``draft`` was trained on
    to_answer: Sequence[Conversation]


def prepare_inputs(options: Options, progress: Progress) -> Inputs:
    """Raises InvalidRequest for invalid input, and Unavailable if a model cannot be fetched now."""
    _check_options(options)
    own_conversations = _read_prompts(options, progress)
    target = resolver.locate(options.model, progress)
    if not has_chat_template(target):
        hint = "`paceline serve --learn` adapts a draft to the traffic of a base model"
        raise InvalidRequest("--model", expected="a model with a chat template", got=options.model, hint=hint)
    target = resolver.fetch_weights(target, progress)
    is_auto = options.draft_model == AUTO
    # Only a draft model can be adapted, so no published drafter is downloaded.
    spec = ClusterSpec(
        model=options.model, draft_model=AUTO, draft_model_is_default=not is_auto, drafter_checkpoint=NO_MODEL
    )
    choice = choose_draft(spec, target, available_bytes(), progress)
    name = (choice.catalogue_model or _smallest_draft(options.model)) if is_auto else options.draft_model
    draft = resolver.resolve(name, progress)
    # The bundled adapter was trained on the first prompts of seed 0. Many of them recur with any seed.
    conversations = own_conversations or bundled_conversations(seed=1 if draft.adapter else 0)
    openings = read_seen(draft.adapter)
    seen = frozenset(item.digest for item in conversations if opening_digest(item) in openings)
    if len(conversations) - len(seen) < MIN_SCORED:
        problem = f"{draft.model_id} was trained on {len(seen)} of the {len(conversations)} prompts"
        raise InvalidRequest("PROMPTS", problem=problem, hint="add new prompts, on which the result can be scored")
    return Inputs(
        target=target,
        draft_name=name,
        draft=draft,
        default_draft=next(iter(choice.fetched.values()), None),
        conversations=conversations,
        seen=seen,
        to_answer=own_conversations or [item for item in conversations if item.digest not in seen],
    )


def _check_options(options: Options) -> None:
    require_device(options.device, "--device")
    for option, name in (("--model", options.model), ("--draft-model", options.draft_model)):
        if names.is_fake(name) or (name in (SELF, NO_MODEL) and not os.path.isdir(name)):
            raise InvalidRequest(option, expected="a model with weights of its own", got=name)


def _read_prompts(options: Options, progress: Progress) -> list[Conversation]:
    """They are shuffled, since the time may end long before the last file."""
    if not options.prompts:
        return []
    with read_conversations(options.prompts, options.prompt_format, log=progress) as distinct:
        conversations = list(islice(distinct, _MAX_CONVERSATIONS))
    if len(conversations) < MIN_CONVERSATIONS:
        expected = f"at least {MIN_CONVERSATIONS} distinct prompts, to both train and evaluate"
        raise InvalidRequest("PROMPTS", expected=expected, got=len(conversations), hint="omit them to use bundled ones")
    Random(0).shuffle(conversations)  # noqa: S311  # not a secret
    return conversations


def _smallest_draft(model: str) -> str:
    entries = catalogue.draft_models(model)
    if not entries:
        raise InvalidRequest("--draft-model", expected=f"a draft model, since none is known for {model}", got=AUTO)
    return min(entries, key=lambda entry: entry.shape.millions).model
