"""The table of reasoning formats: how each model family marks its reasoning and frames its answer.

Reasoning is a block at the start of the output. The model opens it, or the chat template does in the prompt.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto

THINKING_SWITCHES = ("enable_thinking", "thinking")  # template variables; each family reads one
_TAG = re.compile(r"(<[^<>]+>|\[[^\[\]]+\]|◁[^▷]+▷)")


def pieces(marker: str) -> list[str]:
    """Split a marker into its tags, each of which may be an added token, and the text between them."""
    return [piece for piece in _TAG.split(marker) if piece]


def has_tag(text: str) -> bool:
    return _TAG.search(text) is not None


class Block(Enum):
    """The state of the reasoning block at the end of a prompt."""

    ABSENT = auto()  # the model may open it
    OPEN = auto()
    WITHIN = auto()  # it is open and has text, which the output continues
    CLOSED = auto()  # the template has turned reasoning off
    ANSWERING = auto()  # it has also written ``answer_start``, or the output continues an answer


@dataclass(frozen=True, slots=True)
class ReasoningMarkers:
    """One format. An output is ``start``, reasoning, ``end``, ``next_message``, ``answer_start``, content and
    ``answer_end``.
    """

    start: str
    end: str
    before_end: str = ""  # the whitespace that the model writes around ``end``
    after_end: str = ""
    next_message: str = ""  # set if the reasoning is a message of its own, so that ``end`` also ends other messages
    answer_start: str = ""
    answer_end: str = ""
    framing: Sequence[str] = ()  # further markers that are dropped from the content
    header_end: str = ""  # set if each message has a header that names its channel or recipient
    empty: str = ""  # what a block contains when it turns reasoning off
    may_skip: bool = False  # the model declines to reason by writing only ``end``
    may_reopen: bool = False  # ``start`` also counts after content
    variants: Sequence[tuple[str, str]] = ()  # other values of ``start`` and ``end``, which the prompt selects
    tool_format: str = ""  # the tool-call format whose grammars include ``answer_start``
    # Further template variables that turn reasoning off and on, with those two values.
    switches: Mapping[str, tuple[str, str]] = field(default_factory=dict, hash=False)
    # The tags that are tokens of one model. Text that spells one of them is just text.
    token_ids: Mapping[str, int] = field(default_factory=dict, hash=False)

    @property
    def dropped(self) -> tuple[str, ...]:
        """The markers that are not part of the content."""
        message_end = self.end if self.next_message else ""
        return tuple(filter(None, (message_end, self.next_message, self.answer_start, self.answer_end, *self.framing)))

    @property
    def tags(self) -> frozenset[str]:
        markers = (self.start, self.end, *self.dropped, *map("".join, self.variants))
        return frozenset(_TAG.findall("".join(markers)))

    def variant_after(self, prompt: str) -> ReasoningMarkers:
        for start, end in self.variants:
            if prompt.rstrip().endswith((start, end)):
                return replace(self, start=start, end=end)
        return self

    def block_after(self, prompt: str) -> Block:
        prompt = prompt.rstrip()
        if self.answer_start and prompt.endswith(self.answer_start):
            return Block.ANSWERING
        if prompt.endswith(self.start + self.end + self.next_message if self.next_message else self.end):
            return Block.CLOSED
        return Block.OPEN if prompt.endswith(self.start) else Block.ABSENT

    def open(self, prompt: str) -> str:
        """End a prompt at the start of a reasoning block, also if the template has turned reasoning off."""
        if self.block_after(prompt) is Block.ANSWERING:
            prompt = prompt.rstrip().removesuffix(self.answer_start)
        markers = self.variant_after(prompt)
        block = markers.block_after(prompt)
        if block is Block.OPEN:
            return prompt
        if block is Block.CLOSED:
            prompt = prompt.rstrip().removesuffix(markers.end + self.next_message)
            if prompt.rstrip().endswith(markers.start):
                prompt = prompt.rstrip().removesuffix(markers.start)
        return prompt + (self.next_message if prompt.endswith(self.end) else "") + markers.start + self.empty[:1]

    def close(self, prompt: str) -> str:
        """End a prompt with an empty reasoning block, which is how templates turn reasoning off."""
        markers = self.variant_after(prompt)
        block = markers.block_after(prompt)
        if block is Block.OPEN:
            prompt = prompt.rstrip()
        elif block is Block.ABSENT:
            prompt += (self.next_message if prompt.endswith(self.end) else "") + self.start
        else:
            return prompt
        return prompt + self.empty + markers.end + self.after_end + self.next_message


def _cohere(answer: str) -> ReasoningMarkers:
    return ReasoningMarkers(
        "<|START_THINKING|>", "<|END_THINKING|>", answer_start=f"<|START_{answer}|>", answer_end=f"<|END_{answer}|>"
    )


MARKERS: Mapping[str, ReasoningMarkers] = {
    # DeepSeek, Qwen, GLM, SmolLM3, Phi and most others
    "think": ReasoningMarkers("<think>", "</think>", before_end="\n", after_end="\n\n", empty="\n\n"),
    "mistral": ReasoningMarkers("[THINK]", "[/THINK]"),
    "seed": ReasoningMarkers("<seed:think>", "</seed:think>"),
    "kimi": ReasoningMarkers("◁think▷", "◁/think▷"),
    "kimi_k3": ReasoningMarkers(
        "<|open|>think<|sep|>",
        "<|close|>think<|sep|>",
        answer_start="<|open|>response<|sep|>",
        answer_end="<|close|>response<|sep|>",
        framing=("<|close|>message<|sep|>",),
        tool_format="kimi_k3",
    ),
    "gpt_oss": ReasoningMarkers(
        "<|channel|>analysis<|message|>",
        "<|end|>",
        next_message="<|start|>assistant",
        answer_start="<|channel|>final<|message|>",
        framing=("<|call|>", "<|return|>", "<|constrain|>"),
        header_end="<|message|>",
        tool_format="gpt_oss",
    ),
    "gemma4": ReasoningMarkers(
        "<|channel>thought", "<channel|>", before_end="\n", framing=("<channel|>",), empty="\n", may_reopen=True
    ),
    "minimax_m3": ReasoningMarkers(
        "<mm:think>", "</mm:think>", may_skip=True, switches={"thinking_mode": ("disabled", "enabled")}
    ),
    "apertus": ReasoningMarkers("<|inner_prefix|>", "<|inner_suffix|>"),
    "apriel": ReasoningMarkers(
        "Here are my reasoning steps:",
        "[BEGIN FINAL RESPONSE]",
        before_end="\n",
        after_end="\n",
        framing=("[END FINAL RESPONSE]",),
        empty="\n",
    ),
    "cohere": _cohere("TEXT"),
    "command_r": _cohere("RESPONSE"),
    "hunyuan": ReasoningMarkers(
        "<think:opensource>", "</think:opensource>", switches={"reasoning_effort": ("no_think", "high")}
    ),
    "ifm": ReasoningMarkers(
        "<ifm|think>",
        "</ifm|think>",
        empty="\n",
        variants=(("<ifm|think_fast>", "</ifm|think_fast>"), ("<ifm|think_faster>", "</ifm|think_faster>")),
    ),
    "inkling": ReasoningMarkers(
        "<|content_thinking|>",
        "<|end_message|>",
        next_message="<|message_model|>",
        answer_start="<|content_text|>",
        answer_end="<|end_message|>",
        may_reopen=True,
    ),
    "muse": ReasoningMarkers(
        " to=self<|message|>",
        "<|eom|>",
        next_message="<|start|>assistant",
        answer_start=" to=user<|message|>",
        header_end="<|message|>",
    ),
    "solar": ReasoningMarkers(
        "<|think|>",
        "<|end|>",
        next_message="<|begin|>assistant",
        answer_start="<|content|>",
        answer_end="<|end|>",
        may_reopen=True,
    ),
}


def thinking_variables(markers: ReasoningMarkers | None, *, enabled: bool) -> dict[str, bool | str]:
    """Return the chat template variables that turn reasoning on or off."""
    variables: dict[str, bool | str] = dict.fromkeys(THINKING_SWITCHES, enabled)
    for name, (off, on) in markers.switches.items() if markers else ():
        variables[name] = on if enabled else off
    return variables
