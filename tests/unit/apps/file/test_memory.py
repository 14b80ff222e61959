"""The key ``memory`` of a program."""

from pathlib import Path

import pytest

from waypost._apps.file.files import configuration_in
from waypost.errors import Invalid


def bytes_of(line: str) -> int | None:
    text = f'[services.a.run]\ncommand = "a"\n{line}'
    return configuration_in(Path("a.toml"), text).programs["a"].memory_bytes


@pytest.mark.parametrize(
    "size", ["512M", "512m", "512MB", "512mb", "512Mi", "512 MiB", "0.5G", "0.5g", "524288K"]
)
def test_all_units_are_powers_of_two(size: str) -> None:
    assert bytes_of(f'memory = "{size}"') == 2**29


def test_program_has_no_limit_by_default() -> None:
    assert bytes_of("") is None


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("memory = 500", "memory: Expected a string, got an integer. Write a size with the unit"),
        ('memory = "500"', "memory: '500' has no unit. Write a size"),
        ('memory = "50%"', "is not a size"),
        ('memory = "-1G"', "is not a size"),
        ('memory = "1G\\n"', "is not a size"),
        ('memory = ""', "is not a size"),
        ('memory = "63M"', "about 40M for 'waypost run'. Write at least \"64M\""),
        ('memory = "99999999999G"', "is too much"),
        ('memory = "$LIMIT"', "Remove the variable"),
        ('mem_limit = "1g"', 'Write memory = "500M"'),
    ],
)
def test_mistake_is_explained(line: str, message: str) -> None:
    with pytest.raises(Invalid) as raised:
        bytes_of(line)
    assert message in raised.value.message
