"""``make test`` keeps its promises, and tests/slow.txt names tests that exist."""

import re

from tests.support.suites import ROOT, SLOW, is_slow

FAILOVER = "tests/e2e/test_failover.py::test_a_dead_verifier_changes_no_token"


def functions_in(file: str) -> list[str]:
    names = re.findall(r"^(?:async )?def (test_\w+)", (ROOT / file).read_text(), re.MULTILINE)
    return [f"{file}::{name}" for name in names]


def test_every_entry_names_a_file_or_a_test_function():
    for entry in SLOW:
        file = entry.partition("::")[0]
        assert entry in (file, *functions_in(file))


def test_the_fast_suite_has_a_failover_with_a_real_model():
    assert FAILOVER in functions_in(FAILOVER.partition("::")[0])
    assert not is_slow(FAILOVER)


def test_every_package_is_used_by_a_file_with_fast_tests():
    assert not any(map(is_slow, functions_in("tests/compat/test_surface.py")))
    used = set()
    for folder in ("unit", "models", "integration", "compat", "sim"):
        for path in (ROOT / "tests" / folder).rglob("test_*.py"):
            if not all(map(is_slow, functions_in(str(path.relative_to(ROOT))))):
                used.update(re.findall(r"\bpaceline[._]\w+", path.read_text()))
    packages = {f"paceline.{path.parent.name}" for path in ROOT.glob("services/paceline/*/__init__.py")}
    assert sorted({"paceline_client", *packages} - used) == []
