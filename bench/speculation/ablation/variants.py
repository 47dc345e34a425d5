"""Trivial alternatives to the deciders."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from paceline.common.types.messages import Proposal
from paceline.drafters.interface import DraftRequest, DraftSession
from paceline.drafters.model import ModelDrafter
from paceline.speculation.controller import Mode
from paceline.speculation.pricing import FREE

FIXED_K = 4


class FixedLengthDrafter(ModelDrafter):
    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        return super().propose([replace(one, prices=FREE, max_tokens=min(one.max_tokens, FIXED_K)) for one in requests])


class EagerPrefillDrafter(ModelDrafter):
    def open(self, session: DraftSession) -> None:
        session.defer_prefill = False
        super().open(session)

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        return super().propose([replace(request, load=None) for request in requests])


class ChainDrafter(ModelDrafter):
    _may_branch = False


@dataclass(frozen=True)
class Variant:
    drafter: type[ModelDrafter] = ModelDrafter
    modes: tuple[Mode, ...] = tuple(Mode)
    fixed_k: bool = False
    lookups: bool = True


_DEFAULT = Variant()

ABLATIONS = {  # with the part, and without it
    f"all deciders, against K = {FIXED_K}": (_DEFAULT, Variant(fixed_k=True)),
    "controller, against always waiting": (_DEFAULT, Variant(modes=(Mode.WAITING,))),
    f"draft length, against {FIXED_K} tokens": (_DEFAULT, Variant(FixedLengthDrafter)),
    "prefill policy, against prefilling at once": (_DEFAULT, Variant(EagerPrefillDrafter)),
    "choice of proposer, against the model alone": (_DEFAULT, Variant(lookups=False)),
}
