"""Each change to a watched file is applied or refused exactly once."""

import asyncio
from pathlib import Path

import pytest
from paceline.common.runtime.reloader import Reloader
from paceline.common.types.errors import InvalidRequest


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Each edit below also changes the file's size, since timestamps may be coarse."""
    (tmp_path / "number").write_text("0")
    return tmp_path / "number"


def read_number(path: Path) -> int:
    try:
        return int(path.read_text())
    except OSError, ValueError:
        raise InvalidRequest("file", expected="a number", got=path.name) from None


def outcomes(reloader: Reloader[int], num_checks: int = 3) -> list[int | str]:
    seen: list[int | str] = []

    async def apply(value: int) -> None:
        seen.append(value)

    async def refuse(_: InvalidRequest) -> None:
        seen.append("refused")

    for _ in range(num_checks):
        asyncio.run(reloader.check(apply, refuse))
    return seen


def test_each_change_is_reported_once(path: Path) -> None:
    reloader = Reloader([str(path)], lambda: read_number(path))
    assert outcomes(reloader) == [0]
    path.write_text("many")
    assert outcomes(reloader) == ["refused"]
    path.unlink()
    assert outcomes(reloader) == ["refused"]
    path.write_text("12")
    assert outcomes(reloader) == [12]


def test_a_partly_written_file_is_not_refused(path: Path) -> None:
    reloader = Reloader([str(path)], lambda: read_number(path))
    for text, expected in (("", []), ("-", []), ("-1", [-1])):
        path.write_text(text)
        assert outcomes(reloader, 1) == expected


def test_an_edit_during_a_read_causes_another(path: Path) -> None:
    def read() -> int:
        if (number := read_number(path)) == 0:
            path.write_text("12")
        return number

    assert outcomes(Reloader([str(path)], read)) == [0, 12]


def test_a_dependency_is_watched_while_it_is_named(path: Path) -> None:
    index, other = path.with_name("index"), path.with_name("other")

    def read() -> int:
        reloader.depend_on(named := index.read_text())
        return read_number(Path(named))

    reloader = Reloader([str(index)], read)
    index.write_text(str(path))
    assert reloader.load() == 0
    index.write_text(str(other))
    assert outcomes(reloader) == ["refused"]
    other.write_text("5")
    assert outcomes(reloader) == [5]
    path.write_text("12")
    assert outcomes(reloader) == []
