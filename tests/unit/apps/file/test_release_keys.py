"""The top-level keys ``build``, ``build_timeout`` and ``include``."""

from pathlib import Path

import pytest

from waypost._apps.file.environments import in_environment
from waypost._apps.file.files import Configuration, read_configuration, read_program
from waypost._apps.file.release_keys import ReleaseKeys
from waypost.errors import Invalid

KEYS = 'build = "make"\nbuild_timeout = "1h"\ninclude = ["./dist/", "app/[id]"]\n'
PROGRAM = 'source = "shop"\n[services.web.run]\ncommand = "serve"\n'


def read(folder: Path, text: str) -> Configuration:
    (folder / "services.toml").write_text(text)
    return read_configuration(folder / "services.toml", "", {})


def test_keys_change_nothing_else(tmp_path: Path) -> None:
    plain = read(tmp_path, PROGRAM)
    configuration = read(tmp_path, KEYS + PROGRAM)

    assert plain.release == ReleaseKeys("", 1800, ())
    assert configuration.release == ReleaseKeys("make", 3600, ("dist", "app/[id]"))
    assert configuration._replace(release=plain.release) == plain
    assert in_environment(configuration, "staging").release == configuration.release
    assert read_program(tmp_path / "services.toml", "web").name == "web"


def test_file_that_ends_after_the_keys_cannot_prune_every_entry(tmp_path: Path) -> None:
    assert read(tmp_path, KEYS).empty_files == [tmp_path / "services.toml"]


def test_build_names_only_variables_of_the_application() -> None:
    keys = ReleaseKeys("A=$A B=${B:-$C} make $$D $HOME $PATH $USER $PWD $CACHE_DIRECTORY")
    assert keys.variable_names == {"A", "B", "C"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('build = ["make"]', "build: The value is not a command."),
        ('build = "a\\u0000"', "build: The value is not a command."),
        ('build = "echo ${A%.c}"', r"build: The text after \${A is not supported."),
        ('biuld = "make"', "biuld: .* Did you mean 'build'?"),
        ("build_timeout = 60", "build_timeout: .* Write a duration"),
        ('build_timeout = "0s"', "build_timeout: .* Write a duration"),
        ('build_timeout = "soon"', "build_timeout: .* Write a duration"),
        ('include = "dist"', "include: The value is not a list."),
        ("include = [1]", "include: 1 is not a path."),
        ('include = [""]', "include: '' is not a path."),
        ('include = ["/etc"]', "include: '/etc' may lead out"),
        ('include = ["a/../../b"]', "include: .* may lead out"),
        ('include = ["a/.git/config"]', "include: .* belongs to Git"),
        ('include = ["./"]', "include: .* is the whole project"),
        (PROGRAM + 'build = "make"', "services.web.run.build: .* Move it above the first table."),
        ('[jobs.a]\ncommand = "a"\ninclude = []', "jobs.a.include: .* Move it above the first"),
        ('[services]\nbuild = "make"', "services.build: .* Move it above the first table."),
    ],
)
def test_error_names_the_file_and_the_key(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(Invalid, match=f"services.toml: {message}"):
        read(tmp_path, text)


def test_only_one_file_of_a_directory_may_have_a_key(tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_text(KEYS)
    (tmp_path / "b.toml").write_text(KEYS)
    with pytest.raises(Invalid, match=r"b\.toml: build: The key is already in .*a\.toml"):
        read_configuration(tmp_path, "default", {})
