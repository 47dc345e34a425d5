"""Gives ``paceline adapt`` the stored answers to the bundled prompts, which take hours to generate.

python -m tools.general_draft SmolLM3-3B-Q4_K_M.gguf

SmolLM3-3B wrote them. Release 0.4.0 documents this command.
"""

import lzma
import sys
from pathlib import Path

from paceline.engine.loader import resolver
from paceline.files.atomic import write_atomically
from paceline.learner.offline.workspace import open_workspace
from paceline.local.adapted_drafts import target_folder
from paceline.training.adaptation.answers import bundled_conversations

ANSWERS = Path(__file__).with_name("answers") / "01.jsonl.xz"


def restore(target: str) -> Path:
    """Return the target's file of answers. One that exists already is left as it is."""
    with open_workspace(target_folder(resolver.resolve(target))) as workspace:
        path = workspace.answers_file(bundled_conversations())
        if not path.exists():
            write_atomically(path, lzma.decompress(ANSWERS.read_bytes()))
    return path


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    print(restore(sys.argv[1]))
