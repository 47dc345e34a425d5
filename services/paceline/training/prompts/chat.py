"""Chat: model-written questions and tasks, most with a second turn, plus templates that vary the topic."""

import re
from collections.abc import Iterator
from random import Random

from paceline.training.prompts import GeneratedConversation
from paceline.training.prompts.mixing import interleave, repeatedly, shuffled
from paceline.training.prompts.resources import load_lines, load_sections

# A template that starts with one of these verbs asks for a piece of writing, and gets follow-ups to match.
_WRITING_VERBS = {"Write", "Describe", "Invent", "Imagine", "Tell", "Continue", "Turn", "Rewrite"}
_SLOT = re.compile(r"\{(\w+)\}")
_FOLLOW_UP_PROBABILITY = 0.65
_SLOT_LISTS = {  # slots that are filled from another slot's list
    "another_character": "a_character",
    "other_activity": "activity",
    "other_animal": "animal",
    "other_food": "food",
    "an_animal": "animal",
}


def conversations(rng: Random) -> Iterator[GeneratedConversation]:
    """Yield each fixed conversation once, mixed with an endless stream from templates."""
    yield from interleave(rng, (1.0, _fixed_conversations(rng)), (1.0, repeatedly(lambda: _from_template(rng))))


def _fixed_conversations(rng: Random) -> Iterator[GeneratedConversation]:
    for line in shuffled(rng, load_lines("chat_written") + load_lines("chat_asked")):
        yield {"turns": line.split(" | ")}


def _from_template(rng: Random) -> GeneratedConversation:
    lists = load_sections("chat_templates")
    template = rng.choice(lists["template"])
    turns = [_fill_template(rng, template, lists)]
    if rng.random() < _FOLLOW_UP_PROBABILITY:
        section = "text" if template.split()[0] in _WRITING_VERBS else "answer"
        turns.append(rng.choice(lists["follow"] + lists[section]))
    return {"turns": turns}


def _fill_template(rng: Random, template: str, lists: dict[str, list[str]]) -> str:
    """Fill every slot, using no entry twice."""
    used: set[str] = set()

    def fill(slot: re.Match[str]) -> str:
        word = rng.choice([entry for entry in lists[_SLOT_LISTS.get(slot[1], slot[1])] if entry not in used])
        used.add(word)
        if slot[1] == "an_animal":
            word = f"{'an' if word[0] in 'aeiou' else 'a'} {word}"
        starts_sentence = slot.start() == 0 or template[slot.start() - 1] == '"'
        return word[0].upper() + word[1:] if starts_sentence else word

    text = _SLOT.sub(fill, template)
    return re.sub(r"\b([Aa]) (?=(?:honest|encouraging|apologetic|absurd)\b)", r"\1n ", text)
