"""What earlier requests lost must not keep a useful drafter from later ones."""

import pytest
from paceline.speculation.controller import DraftedRound, DrafterStats, SpeculationController, StepCosts

STEP_S = 0.01


def new_request_speculates(accepted, earlier_load, load):
    """Every earlier round waited 0.7 steps for its drafts."""
    stats = DrafterStats()
    earlier, costs = SpeculationController(stats), StepCosts(lambda rows: STEP_S, earlier_load)
    for count in accepted * 40:
        earlier.observe(DraftedRound(0.7 * STEP_S, 3, count), costs)
    assert stats.gain.mean < 0
    controller = SpeculationController(stats)
    controller.update_load(load)
    return controller.speculates


@pytest.mark.parametrize(("load", "speculates"), [(1, True), (8, False)])
def test_a_loss_under_load_holds_only_for_a_similar_load(load, speculates):
    assert new_request_speculates([0], 8, load) == speculates


@pytest.mark.parametrize(("accepted", "speculates"), [([1, 0], True), ([0, 0], False)])
def test_a_small_loss_on_hard_text_leaves_the_drafter_on(accepted, speculates):
    assert new_request_speculates(accepted, 1, 1) == speculates
