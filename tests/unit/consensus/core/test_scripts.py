"""Run every consensus script and compare its output. See ``scripts`` for the language."""

from pathlib import Path

import pytest

from .scripts import SCRIPTS, parts_of, play

CASES = [
    pytest.param(path, engine, id=f"{path.parent.name}/{path.stem}[{engine}]")
    for path in sorted(SCRIPTS.glob("*/*.txt"))
    for engine in (("raft", "paxos") if path.parent.name == "both" else (path.parent.name,))
]


@pytest.mark.parametrize(("path", "engine"), CASES)
def test_script_produces_its_expected_output(path: Path, engine: str) -> None:
    text = path.read_text()

    played = play(text, engine)

    for (_, output), (_, command, expected) in zip(played, parts_of(text, engine), strict=True):
        assert output == expected, f"{path.name}: after {command!r}"


def test_scripts_are_found() -> None:
    assert len(CASES) > 50
