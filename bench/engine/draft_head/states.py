"""A real model's last hidden states while it continues texts in several languages."""

from dataclasses import replace

import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.assembly import LoadedEngine
from paceline.engine.interface import HiddenStatesSpec, Slice, StepPlan
from tokenizers import Tokenizer
from torch import Tensor

ENGLISH = (
    "The night train had stopped in open country, and",
    "Sourdough needs a long time to rise because",
    "Dear tenants, from next Monday the lift will",
    "def merge_intervals(intervals):\n    ",
    "Glaciers shape a valley in three ways. First,",
    "To find the area between the two curves, we",
)
OTHER_LANGUAGES = (
    "Wer im Winter mit dem Fahrrad fährt, sollte",
    "Die Geschichte der Hanse beginnt",
    "Para cuidar un limonero en maceta, conviene",
    "Aquella mañana, el puerto estaba vacío y",
    "Les abeilles communiquent entre elles par",
    "La laguna di Venezia si è formata",
    "O cultivo do café no Brasil começou",
    "Озеро Байкал известно тем, что",
    "长江是中国最长的河流。它",
    "京都の秋は紅葉が美しく、",
)
SAMPLING = SamplingParams(temperature=1.0, top_k=20, top_p=0.95, seed=1)  # as Qwen recommends
_LAST_STATES = HiddenStatesSpec((0,), last=True)


def continuation_states(loaded: LoadedEngine, openings: tuple[str, ...], num_tokens: int) -> Tensor:
    """Return the inputs of the LM head while it samples after each opening, [num_tokens, len(openings), H]."""
    engine, tokenizer = loaded.engine, Tokenizer.from_buffer(loaded.tokenizer_files["tokenizer.json"])
    slices = []
    for index, opening in enumerate(openings):
        prompt = tuple(tokenizer.encode(opening).ids)
        assert engine.reserve(opening, len(prompt) + num_tokens)
        slices.append(Slice(opening, 0, prompt, 1, SAMPLING, len(prompt), index, hidden=True))
    states = []
    for step in range(num_tokens):
        result = engine.step(StepPlan(step, tuple(slices), _LAST_STATES))
        states += [hidden.last[-1] for hidden in result.hidden if hidden is not None and hidden.last is not None]
        slices = [replace(one, start=one.end, tokens=new) for one, new in zip(slices, result.samples, strict=True)]
    for opening in openings:
        engine.free(opening)
    return torch.stack(states).view(num_tokens, len(openings), -1)
