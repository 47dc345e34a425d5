"""Load balancing across verifiers and draft workers."""

import pytest
from paceline.common.types.errors import NotFound
from paceline.common.types.workers import DrafterInfo, DraftInfo, Side, VerifierInfo
from paceline.router.placement.load import Prefill
from paceline.router.rounds.workers.table import Workers, least_loaded


def target(model: str = "m", numerics: str = "a", **fields: object) -> VerifierInfo:
    workers = {"fingerprint": "f", "vocab_size": 100, "context_length": 64, "tokenizer_fingerprint": "tok"}
    return VerifierInfo("i", model, numerics_class=numerics, **(workers | fields))  # type: ignore[arg-type]


def draft(*names: str, tokenizer: str = "tok", **fields: object) -> DraftInfo:
    return DraftInfo("i", tuple(DrafterInfo(name, tokenizer) for name in names), names[0], **fields)  # type: ignore[arg-type]


def select(workers, *arguments, cached_tokens=None, **options):
    return least_loaded(workers.available_verifiers(*arguments, **options), Prefill(1, cached_tokens or {}), 0.0)


def registry() -> Workers:
    return Workers(draft_deadline_s=0.1, breaker_max_s=2.0)


def test_a_session_goes_to_the_least_loaded_verifier_of_its_class() -> None:
    workers = registry()
    for address, numerics in (("t0", "a"), ("t1", "a"), ("t2", "b")):
        workers.verifier_up(address, target(numerics=numerics), "r", 0.0)
    workers.verifiers["t0"].sessions |= {"x", "y"}
    workers.verifiers["t1"].sessions |= {"z"}
    placed = select(workers, "m", "a", 1)
    assert placed is not None
    assert placed.address == "t1"


def test_another_class_is_used_only_when_none_of_its_own_is_left() -> None:
    workers = registry()
    workers.verifier_up("t0", target(numerics="a", max_sessions=1), "r", 0.0)
    workers.verifier_up("t1", target(numerics="b"), "r", 0.0)
    workers.verifiers["t0"].sessions.add("x")
    assert select(workers, "m", "a", 1) is None  # full, but there
    workers.down(Side.VERIFIER, "t0", 0.0)
    placed = select(workers, "m", "a", 1)
    assert placed is not None
    assert placed.info.numerics_class == "b"
    assert select(workers, "other", "a", 1) is None


def test_a_suspect_verifier_is_taken_only_if_no_other_is_there() -> None:
    workers = registry()
    workers.verifier_up("t0", target(), "r", 0.0)
    workers.verifier_up("t1", target(), "r", 4.0)
    workers.verifiers["t1"].sessions |= {"x", "y"}
    found = select(workers, "m", "a", 1, suspect_since=3.0)
    assert found is not None
    assert found.address == "t1"
    found = select(workers, "m", "a", 1, exclude={"t1"}, suspect_since=3.0)
    assert found is not None
    assert found.address == "t0"


def test_a_verifier_that_just_refused_is_avoided() -> None:
    workers = registry()
    workers.verifier_up("t0", target(), "r", 0.0)
    assert select(workers, "m", "a", 1, exclude={"t0"}) is None


@pytest.mark.parametrize(
    ("info", "wanted", "expected"),
    [
        (draft("ngram", "model"), "", "ngram"),
        (draft("ngram", "model"), "model", "model"),
        (draft("ngram"), "model", None),
        (draft("model", tokenizer="other"), "", None),
        (draft("ngram", tokenizer=""), "", "ngram"),  # copies ids, whatever they mean
        (draft("model", sampler_version="2"), "", None),
    ],
)
def test_a_draft_worker_must_offer_the_drafter_for_the_tokenizer(
    info: DraftInfo, wanted: str, expected: str | None
) -> None:
    found = info.drafter_for(wanted, target(sampler_version="1"))
    assert (found.name if found else None) == expected


@pytest.mark.parametrize(
    ("wanted", "projectors", "expected"),
    [
        ("", ("p",), "dspark"),
        ("", (), "ngram"),  # the target doesn't keep what it reads: the first that needs nothing
        ("", ("other",), "ngram"),
        ("dspark", (), "ngram"),
        ("ngram", (), "ngram"),
        ("model", ("p",), None),
    ],
)
def test_a_drafter_that_needs_features_needs_a_target_that_keeps_them(
    wanted: str, projectors: tuple[str, ...], expected: str | None
) -> None:
    info = DraftInfo("i", (DrafterInfo("dspark", "tok", True, "p"), DrafterInfo("ngram")), "dspark")
    found = info.drafter_for(wanted, target(projectors=projectors))
    assert (found.name if found else None) == expected
    workers = registry()
    workers.verifier_up("t0", target(projectors=projectors), "r", 0.0)
    workers.draft_worker_up("d0", info, "r")
    assert workers.drafters(target(projectors=projectors)) == (("dspark", "ngram") if "p" in projectors else ("ngram",))


def test_a_draft_worker_with_an_open_breaker_is_chosen_last() -> None:
    workers = registry()
    workers.draft_worker_up("d0", draft("ngram"), "r")
    workers.draft_worker_up("d1", draft("ngram"), "r")
    workers.draft_workers["d1"].sessions |= {"x", "y"}
    workers.draft_workers["d0"].breaker.trip(0.0)
    found = workers.select_drafter(target(), "")
    assert found is not None
    assert found[0].address == "d1"
    assert workers.has_other_draft_worker("d0", target(), "")
    assert not workers.has_other_draft_worker("d1", target(), "")
    workers.down(Side.DRAFT, "d1", 0.0)
    assert workers.select_drafter(target(), "") is not None


def test_a_breaker_survives_the_workers_reconnect() -> None:
    workers = registry()
    workers.draft_worker_up("d0", draft("ngram"), "r.1")
    workers.down(Side.DRAFT, "d0", 0.0)
    workers.draft_worker_up("d0", draft("ngram"), "r.2")
    assert not workers.draft_workers["d0"].breaker.closed


def test_models_are_named_and_unknown_ones_refused_with_a_list() -> None:
    workers = registry()
    with pytest.raises(NotFound, match="none yet"):
        workers.resolve("")
    workers.verifier_up("t0", target("big"), "r", 0.0)
    assert workers.resolve("").model_id == "big"
    workers.verifier_up("t1", target("small"), "r", 0.0)
    with pytest.raises(NotFound, match="big, small"):
        workers.resolve("")
    workers.draft_worker_up("d0", draft("ngram", "model"), "r")
    workers.down(Side.VERIFIER, "t1", 0.0)
    assert [(model.model_id, model.verifiers, model.drafts) for model in workers.models()] == [
        ("big", 1, 1),
        ("small", 0, 1),
    ]


def test_a_session_goes_to_a_verifier_with_enough_context() -> None:
    workers = registry()
    workers.verifier_up("small", target(context_length=100), "r", 0.0)
    workers.verifier_up("large", target(context_length=1000), "r", 0.0)
    workers.verifiers["large"].sessions |= {"x", "y"}
    assert [select(workers, "m", "a", length) for length in (100, 101, 1001)] == [
        workers.verifiers["small"],
        workers.verifiers["large"],
        None,
    ]
    assert workers.resolve("m").context_length == 1000
