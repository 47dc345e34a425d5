"""The prompts of ``paceline serve --demo``: one for each kind of text, since the kind decides the speed-up."""

_FILE = """def pace(distance, time):
    if distance <= 0:
        raise ValueError("distance must be positive")
    return time / distance"""
_CHATS = {
    "chat": "Explain in two sentences why a group of cyclists riding in a line is faster than one alone.",
    "code": "Write a Python function that returns the average of a list of lap times.",
    "JSON": "Write a JSON list of three cyclists, each with a name, a team and an age.",
    "edit": f"Rename `time` to `seconds`, and show the whole function.\n\n{_FILE}",
}
_OPENINGS = {  # for a base model
    "prose": "A group of cyclists riding in a line is faster than one alone, because",
    "code": "def average_lap_time(lap_times):",
    "JSON": '[{"name": "Ana", "team": "North", "age": 24},',
    "edit": f"{_FILE}\n\n# The same function, with `time` renamed to `seconds`:\n",
}


def demo_prompts(*, chats: bool) -> dict[str, str]:
    """Return them by kind."""
    return _CHATS if chats else _OPENINGS


def sample_prompts(*, chats: bool) -> list[str]:
    """Return the two that are timed at start-up."""
    return list(demo_prompts(chats=chats).values())[:2]
