"""The task of the tool loops: two calls, each needing the one before, and then an answer. It has no dependencies."""

QUESTION = "When is high tide in Cork, in Madrid time?"
ANSWER = "High tide is at 13:00."
THOUGHTS = ["I need the tide.", "Now the time zone.", "That is all."]
CALLS = [("tide", {"port": "Cork"}), ("to_madrid_time", {"time": "12:00"})]
CONVERSATION = [
    ("When is high tide in Cork?", "At 12:00."),
    ("What have you said?", "I made 1 call and gave 1 answers."),
    ("And now?", "I made 1 call and gave 2 answers."),
]
"""Three questions, whose answers show whether the model saw all that came before."""


def tide(port: str) -> str:
    """Return the local time of high tide in a port."""
    return {"Cork": "12:00"}[port]


def to_madrid_time(time: str) -> str:
    """Convert an Irish time of day to Madrid time."""
    return {"12:00": "13:00"}[time]


FUNCTIONS = {"tide": tide, "to_madrid_time": to_madrid_time}
DEFINITIONS = [
    {
        "name": name,
        "description": FUNCTIONS[name].__doc__,
        "parameters": {
            "type": "object",
            "properties": {key: {"type": "string"} for key in arguments},
            "required": list(arguments),
            "additionalProperties": False,
        },
    }
    for name, arguments in CALLS
]


def check(calls, answer, thoughts=None):
    """Check a finished loop. ``thoughts`` is None for a client that does not expose reasoning."""
    assert calls == CALLS, calls
    assert answer == ANSWER, answer
    assert thoughts in (None, THOUGHTS), thoughts
