"""Appends the target's answers to the prompts that have no stored one, and then further answers to all.

python -m tools.general_draft.generate SmolLM3-3B-Q4_K_M.gguf FILE TOKENS

It ends after TOKENS new tokens. To store FILE, compress it with xz into the folder of answers, under the next number.
"""

import sys
from pathlib import Path

from paceline.common.files.completions import CompletionLog
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.loader import resolver
from paceline.training.adaptation.answers import generate_answers, target_spec

from tools.general_draft import corpus


def generate(model: str, file: Path, num_tokens: int) -> None:
    target = load_engine(target_spec(EngineSpec(model), resolver.resolve(model)), print)
    with CompletionLog(file, {}) as log:
        existing = [*corpus.stored_answers(), *log.existing]
        prompts = list(corpus.languages())
        for answer in generate_answers(target, prompts, existing, lambda done: done < num_tokens, corpus.direct_share):
            log.append(answer)


if __name__ == "__main__":
    if len(sys.argv) != 4 or not sys.argv[3].isdecimal():
        sys.exit(__doc__)
    generate(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
