"""Check that the generated reference pages are current and complete."""

import re
from functools import cache
from pathlib import Path
from pkgutil import resolve_name

import pytest

from docgen import reference
from docgen.reference import cli, configuration
from tests import public_api
from tests.support.paths import ROOT
from waypost._base.protocol.access.identities import token_of
from waypost._client.settings.options import connect_options
from waypost._server.registry.metrics import DEFINITIONS

pytestmark = pytest.mark.slow

pages = cache(reference.pages)


@cache
def sources() -> dict[str, str]:
    package = ROOT / "src/waypost"
    return {str(path.relative_to(package)): path.read_text() for path in package.rglob("*.py")}


def python_reference() -> str:
    return "".join(text for name, text in pages().items() if "/python/" in name)


def test_generated_pages_are_current() -> None:
    committed = {
        str(path.relative_to(ROOT)): text
        for path in (ROOT / "docs").rglob("*.md")
        if (text := path.read_text(encoding="utf-8")).startswith(reference.HEADER)
    }

    stale = sorted({name for name, _ in committed.items() ^ pages().items()})

    assert not stale, "These pages are stale. Run 'python -m docgen' and commit the result."


def test_python_reference_has_every_public_name() -> None:
    names = re.findall(r"^#+ (waypost\..*)$", "".join(pages().values()), re.MULTILINE)
    documented = [resolve_name(name) for name in names]

    missing = [name for name, value in public_api.exports() if value not in documented]

    assert not missing, "Add these names to docgen/reference/python.py."


def test_python_reference_shows_every_public_member() -> None:
    entries = dict(re.findall(r'(?s)<a id="waypost\.(\S+)">(.*?)(?=<a id|$)', python_reference()))
    listed = (ROOT / "tests/public_api.txt").read_text().replace(".integrations", "")
    listed = listed.replace("aiohttp.HookOptions", "asgi.HookOptions")  # All hooks share the class.
    inherited_by_errors = {"code", "message", "retryable"}

    missing = [
        f"{owner}.{member}"
        for owner, lines in re.findall(r"^waypost\.(\S+)\n((?: .*\n)+)", listed, re.MULTILINE)
        for member in set(re.findall(r"^ +([a-z]\w*)", lines, re.MULTILINE)) - inherited_by_errors
        if not re.search(rf"(?:- `|def ){member}\b", entries.get(owner, ""))
    ]

    assert len(entries) > 100
    assert missing == []


def test_python_reference_has_no_traces_of_the_source() -> None:
    # These are the marker of a reST literal block, and a constant in place of its value.
    assert re.findall(r"\w+::|\w+ = [A-Z]+_[A-Z_]+", python_reference()) == []


def test_every_environment_variable_is_documented() -> None:
    used = set(re.findall(r'"(WAYPOST(?:_[A-Z]+)*|XDG_[A-Z]+_HOME)"', "".join(sources().values())))

    assert used == set(configuration.VARIABLES)


@pytest.mark.parametrize("example", configuration.CONNECTION_STRINGS)
def test_connection_string_examples_are_valid(example: str, tmp_path: Path) -> None:
    (tmp_path / "waypost").write_text("10.0.0.1")
    text = example.replace("TOKEN", token_of(bytes(32))).replace("FINGERPRINT", "f" * 32)

    options = connect_options(text.replace("/run/secrets", str(tmp_path)))

    assert options.addresses or options.static


def test_configuration_file_example_is_valid(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(configuration.FILE_EXAMPLE)

    with cli.command_named("serve").make_context("", [f"--config={tmp_path}/node.toml"]) as context:
        options = context.params

    assert options["public_names"] == ["registry.example.com", "waypost.prod"]
    assert (options["limits"].instances, options["check_scripts"]) == (50_000, False)


def test_every_defined_metric_is_reported() -> None:
    others = "".join(text for name, text in sources().items() if "registry/metrics" not in name)

    assert [name for name in DEFINITIONS if f'{name.removeprefix("process_")}"' not in others] == []
