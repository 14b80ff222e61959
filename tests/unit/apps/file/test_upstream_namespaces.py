"""An upstream in a namespace cannot name a service that has no namespace."""

from pathlib import Path

import pytest

from waypost._apps.file.environments import program_in
from waypost._apps.file.files import read_configuration, read_program
from waypost._apps.file.local_programs import on_this_machine
from waypost.errors import Invalid

REFUSAL = r"upstreams\..*from the namespace shop to /mail.*For shop/mail, remove the slash"


def write(folder: Path, upstreams: str, header: str = 'namespace = "shop"') -> Path:
    file = folder / "services.toml"
    file.write_text(f'{header}\n[workers.web]\ncommand = "true"\nupstreams = {{ {upstreams} }}\n')
    return file


@pytest.mark.parametrize(
    "upstreams",
    [
        '9000 = "/mail"',
        '9000 = "//mail"',
        '9000 = "tcp:///mail"',
        '9000 = "/mail.waypost"',
        '9000 = "/mail.service"',
        '9000 = "${MAIL:-/mail}"',
        'HOST = "/mail.waypost", MAIL_PORT = "25"',
    ],
)
def test_each_spelling_is_refused_by_each_reader(tmp_path: Path, upstreams: str) -> None:
    file = write(tmp_path, upstreams)
    with pytest.raises(Invalid, match=REFUSAL):
        read_configuration(file, "", {})
    with pytest.raises(Invalid, match=REFUSAL):
        read_program(file, "web")


def test_default_namespace_of_the_caller_counts(tmp_path: Path) -> None:
    with pytest.raises(Invalid, match=REFUSAL):
        read_configuration(write(tmp_path, '9000 = "/mail"', header=""), "shop", {})


def test_value_of_a_variable_is_refused(tmp_path: Path) -> None:
    program = read_program(write(tmp_path, '9000 = "${MAIL:-mail}"'), "web")
    with pytest.raises(Invalid, match="remove the slash"):
        on_this_machine(program, {"MAIL": "/mail"})


def test_file_without_a_namespace_may_have_the_slash(tmp_path: Path) -> None:
    program = read_program(write(tmp_path, '9000 = "/mail"', header=""), "web")

    staging = on_this_machine(program_in(program, "staging"), {})

    assert staging.upstream_services == {"9000": ["mail"]}
