"""A draft worker whose MTP head is computed in full, but whose tokens are then replaced to impose an acceptance rate.

Its first argument is a JSON file with the request's tokens, prompt included. The benchmark writes it before it drafts.
"""

import json
import random
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from unittest import mock

import torch
from paceline.common.runtime.programs import command
from paceline.draft.__main__ import main
from paceline.drafters.hidden import mtp_loading
from paceline.drafters.hidden.backend import BlockRequest, DraftSteps
from paceline.drafters.hidden.mtp.backend import MtpBackend
from paceline.drafters.hidden.mtp.network import MtpNetwork
from torch import Tensor

ACCEPTANCE = 0.8  # of each token, if those before it are accepted
_DOMINANT_LOGIT = 1e4


class _ImposedDrafting:
    def __init__(self, computed: DraftSteps, imposed: Sequence[Sequence[int]]) -> None:
        self._computed = computed
        self._imposed = imposed  # by session and step

    @property
    def steps(self) -> int:
        return self._computed.steps

    def logits(self, step: int, previous: Tensor, active: Sequence[int]) -> Tensor:
        logits = self._computed.logits(step, previous, active)
        for row, session in enumerate(active):
            logits[row, self._imposed[session][step]] = _DOMINANT_LOGIT
        return logits

    def confidence(self, previous: Tensor, /) -> Tensor:
        return torch.full(previous.shape, ACCEPTANCE)


class _ImposedBackend(MtpBackend):
    def __init__(self, text_file: Path, network: MtpNetwork) -> None:
        super().__init__(network)
        self._text_file = text_file
        self._rng = random.Random(0)  # noqa: S311

    def begin(self, requests: Sequence[BlockRequest]) -> DraftSteps:
        computed, text = super().begin(requests), json.loads(self._text_file.read_text())

        def token_at(position: int) -> int:
            token: int = text[min(position, len(text) - 1)]
            return token if self._rng.random() < ACCEPTANCE else token ^ 1

        steps = range(1, 1 + computed.steps)
        return _ImposedDrafting(computed, [[token_at(one.position + step) for step in steps] for one in requests])


if __name__ == "__main__":
    # The product has no seam for forging drafts, and should not get one.
    with mock.patch.object(mtp_loading, "MtpBackend", partial(_ImposedBackend, Path(sys.argv[1]))):
        command.exit_now(main(sys.argv[2:]))
