"""``lookup_replay.py DATA MIN_CHANCE`` drafts recorded answers with the lookups of whichever release is on the path."""

import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from paceline.draft.assembly import assemble
from paceline.drafters.interface import DraftRequest, DraftSession
from paceline.speculation.pricing import Prices

try:
    from paceline.common.config.draft import DraftConfig
    from paceline.common.types.messages import PrefixDigest
    from paceline.common.types.params import SamplingParams
except ModuleNotFoundError:  # this file also runs in the released checkout, which has another layout
    from paceline.config.draft import DraftConfig  # type: ignore[import-not-found,no-redef]
    from paceline.types.messages import PrefixDigest  # type: ignore[import-not-found,no-redef]
    from paceline.types.params import SamplingParams  # type: ignore[import-not-found,no-redef]

LIMIT = 32
MODEL_LIMIT = 8  # the router's default
MAX_REWRITTEN_TOKENS = 32_768


class Tokenised(NamedTuple):
    tokens: list[int]
    rewritten: list[int]
    turns: list[tuple[int, int, int]]  # an answer's start and end, and the rewritten tokens before it


class Result(NamedTuple):
    tokens_per_step: float
    verified_per_step: float
    cpu_us: float  # per output token


def num_accepted(draft: Sequence[int], tokens: Sequence[int], position: int, end: int) -> int:
    count = 0
    while count < min(len(draft), end - position - 1) and draft[count] == tokens[position + count]:
        count += 1
    return count


def replay(conversations: Sequence[Tokenised], min_chance: float) -> Result:
    drafter = assemble(DraftConfig(engine=None), lambda _: None)[-1].drafter
    prices, sampling = Prices(1.0, (min_chance,)), SamplingParams(0.0)
    num_tokens = num_steps = num_verified = 0
    cpu_s = 0.0
    for tokens, rewritten, turns in conversations:
        for start, end, num_rewritten in turns:
            session = DraftSession("s", 1, "auto", tokens[: start + 1], PrefixDigest(()), start, sampling, 0)
            if hasattr(session, "rewritten_prompt"):
                session.rewritten_prompt = tuple(rewritten[:num_rewritten][-MAX_REWRITTEN_TOKENS:])
            cpu_s -= time.process_time()
            drafter.open(session)
            while (position := len(session.tokens)) < end:
                request = DraftRequest("s", position, MODEL_LIMIT, prices=prices, max_lookup_tokens=LIMIT)
                draft = drafter.propose([request])[0].tokens
                session.tokens += tokens[position : position + 1 + num_accepted(draft, tokens, position, end)]
                num_steps += 1
                num_verified += len(draft)
            drafter.close("s")
            cpu_s += time.process_time()
            num_tokens += end - start - 1
    return Result(num_tokens / num_steps, num_verified / num_steps, 1e6 * cpu_s / num_tokens)


if __name__ == "__main__":
    recorded = [Tokenised(*fields) for fields in json.loads(Path(sys.argv[1]).read_text())]
    print(json.dumps(replay(recorded, float(sys.argv[2]))))
