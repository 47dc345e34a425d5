"""How the terminal shows the learned drafter versions."""

from typing import Any

import pytest
from paceline.cli.operations.learning_status import learning_lines


def learning(**fields: Any) -> dict[str, Any]:
    version = {"model_id": "learned-1", "state": "serving", "tenants": ["a"], "held_out_tau": 2.314, "reason": ""}
    return {"message": "training", "pinned": "", "versions": [version | fields]}


def test_a_status_from_the_folder_says_nothing_of_workers() -> None:
    assert list(learning_lines(learning())) == ["learning: training", "  learned-1 serving: τ 2.31 held out; tenant a"]


def test_a_status_from_a_router_adds_what_was_served() -> None:
    status = learning(state="rolled_back", tenants=["*"], served_tau=2.2, workers=2, reason="slower")
    assert list(learning_lines(status | {"pinned": "base", "canary": "τ 2.1 vs 1.8"}))[1:] == [
        "  pinned to base",
        "  learned-1 rolled back: τ 2.31 held out, 2.20 served; all tenants; 2 draft workers",
        "    slower",
        "  canary: τ 2.1 vs 1.8",
    ]


def test_a_learner_that_has_not_started_is_described() -> None:
    lines = learning_lines({"message": "", "pinned": "", "versions": []})
    assert list(lines) == ["learning: no status yet", "  no learned versions yet"]


@pytest.mark.parametrize(
    ("state", "workers", "warned"),
    [("serving", 0, True), ("canary", 0, True), ("serving", 1, False), ("superseded", 0, False), ("corrupt", 0, False)],
)
def test_a_version_in_use_needs_a_worker(state: str, workers: int, warned: bool) -> None:
    lines = learning_lines(learning(state=state, workers=workers, served_tau=None))
    assert any("draft.learn_folder" in line for line in lines) == warned


def test_control_characters_are_escaped_in_every_field() -> None:
    text = "\x1b[2J\n"
    status = learning(model_id=text, state=text, tenants=[text], reason=text)
    assert "".join(learning_lines(status | {"message": text, "pinned": text, "canary": text})).count(r"\x1b[2J\n") == 7
