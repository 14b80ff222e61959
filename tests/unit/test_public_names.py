"""``import waypost`` is fast, and exports the documented names."""

import inspect
import re
import subprocess
import sys
import tomllib
from importlib import import_module
from operator import attrgetter
from pathlib import Path

import pytest

import waypost
from tests import public_api
from tests.support.paths import ROOT
from waypost import errors
from waypost._client.settings.extras import missing_integration

pytestmark = pytest.mark.slow

HEAVY = ("httpx2", "starlette", "httptools", "asyncio", "msgspec", "rich", "click", "uvloop")
HEAVY += ("aiohttp", "grpc", "httpx", "opentelemetry", "requests", "urllib3")


def test_importing_the_package_imports_nothing_heavy() -> None:
    program = f"import sys, waypost; print([m for m in {HEAVY!r} if m in sys.modules])"

    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[]\n"


@pytest.mark.parametrize(
    "name", ["connect", "ServiceRegistry", "ServiceConsumer", "Balancer", "asgi"]
)
def test_client_imports_no_server_module(name: str) -> None:
    program = f"""if True:
        import sys, waypost
        waypost.{name}
        server = ("waypost._server", "waypost._consensus")
        print([m for m in sys.modules if m.startswith(server)])
        print([m for m in {HEAVY!r} if m in sys.modules and m not in ("asyncio", "msgspec")])
    """

    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[]\n[]\n"


def test_reading_every_attribute_of_the_loaded_modules_imports_no_server() -> None:
    """freezegun 1.5.5 does that each time it freezes the clock."""
    program = """if True:
        import sys, waypost.testing.plugin
        waypost.instrument()
        import httpx2

        walked = set()
        while names := {name for name in sys.modules if name.startswith("waypost")} - walked:
            walked |= names
            for module in [sys.modules[name] for name in names]:
                for attribute in dir(module):
                    try:
                        getattr(module, attribute)
                    except ImportError:  # The module is for another system.
                        pass
        print([name for name in walked if name.startswith("waypost._server")])
    """

    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[]\n"


def test_public_api_matches_the_pinned_list() -> None:
    """After an intended change, run ``python -m tests.public_api > tests/public_api.txt``."""
    pinned = Path(public_api.__file__).with_suffix(".txt").read_text()

    assert list(public_api.describe()) == pinned.splitlines()


def test_every_type_in_a_public_signature_is_exported() -> None:
    exported = [value for _, value in public_api.exports()]

    missing = {
        f"{name}: {hint}"
        for name, annotation in public_api.annotations()
        for hint in public_api.unexported_types(annotation, exported)
    }

    assert missing == set()


def test_public_functions_document_every_parameter() -> None:
    """Ruff does not require docstrings in private modules, where most of the API is defined."""
    undocumented = []
    for name, function in public_api.functions():
        docstring = function.__doc__ or ""
        arguments = docstring.partition("Args:")[2]
        if not docstring:
            undocumented.append(name)
        undocumented += (
            f"{name}({parameter})"
            for parameter in inspect.signature(function).parameters
            if parameter != "self"
            and not re.search(rf"^ +\**{parameter}: ", arguments, re.MULTILINE)
        )

    assert undocumented == []


def test_every_error_that_a_server_can_send_is_exported() -> None:
    assert {error.__name__ for error in errors.ERRORS_BY_CODE.values()} <= set(waypost.__all__)


def test_every_integration_has_a_short_name() -> None:
    names = list(public_api.submodules("waypost.integrations"))

    assert {name.split(".")[2] for name in names} == set(waypost._INTEGRATIONS)
    for name in names:
        short = name.replace(".integrations", "")
        module = import_module(short)
        assert module is import_module(name) is attrgetter(short.partition(".")[2])(waypost)
        assert module.__spec__ is not None
        assert module.__spec__.name == name  # Reloading and pickling depend on the name.
    with pytest.raises(ModuleNotFoundError, match="No module named"):
        import_module("waypost.grpc.nonsense")


def documented_uses() -> str:
    """Return a program with the imports and the called names of all docs, and each short name."""
    pages = [*ROOT.glob("README*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.md")]
    texts = [page.read_text() for page in (*pages, *ROOT.glob("examples/**/*.py"))]
    for module in ROOT.glob("src/waypost/**/*.py"):  # The examples in docstrings.
        texts += re.findall(r"::\n\n((?: {4}.*\n|\n)+)", module.read_text())
    text = "\n".join(texts)

    statement = r"(?:^ *|`)(from waypost\S* import (?:[\w, ]+|\([^)]+\))|import waypost[\w.]*)"
    imports = set(re.findall(statement, text, re.MULTILINE))
    attributes = set(re.findall(r"\bwaypost(?:\.\w+)+(?=\()", text))
    assert imports
    assert attributes
    assert not [use for use in imports | attributes if "waypost.integrations" in use]

    for name in (*waypost._INTEGRATIONS, "grpc.aio"):
        for public in import_module(f"waypost.{name}").__all__:
            attributes.add(f"waypost.{name}.{public}")
    return "\n".join(["import waypost.testing", *sorted(imports), *sorted(attributes)])


def test_documented_names_run_and_pass_the_type_checkers(tmp_path: Path) -> None:
    (tmp_path / "uses.py").write_text(documented_uses())
    # In the same file, these imports would declare the attributes, and so hide a missing one.
    (tmp_path / "imports.py").write_text(
        "".join(
            f"from waypost.{name} import {public} as name_{index}_{public}\n"
            for index, name in enumerate((*waypost._INTEGRATIONS, "grpc.aio"))
            for public in import_module(f"waypost.{name}").__all__
        )
    )
    (tmp_path / "pyrightconfig.json").write_text('{"reportUnusedExpression": false}')
    mypy_cache = f"--cache-dir={ROOT / '.mypy_cache' / 'docs'}"

    for arguments in (
        ["uses.py"],
        ["imports.py"],
        # With JSON output, the wrapper of pyright 1.1 does not ask PyPI for a newer version.
        ["-m", "pyright", "--outputjson", "--pythonpath", sys.executable],
        ["-m", "mypy", "--strict", mypy_cache, "uses.py", "imports.py"],
    ):
        subprocess.run([sys.executable, *arguments], cwd=tmp_path, check=True)


def test_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Nonsense'"):
        _ = waypost.Nonsense  # type: ignore[attr-defined]
    assert {"connect", "ServiceRegistry", "__version__"} <= set(dir(waypost))


def test_missing_library_error_has_the_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "httpx", None)
    monkeypatch.delitem(sys.modules, "waypost.integrations.httpx", raising=False)
    monkeypatch.delitem(sys.modules, "waypost.integrations.httpx._public", raising=False)
    monkeypatch.delitem(sys.modules, "waypost.httpx", raising=False)
    monkeypatch.delitem(vars(waypost), "httpx", raising=False)

    with pytest.raises(ModuleNotFoundError) as caught:
        _ = waypost.httpx

    assert "pip install './waypost[httpx]'" in str(caught.value)


@pytest.mark.parametrize("module", [*waypost._INTEGRATIONS, "grpc.aio"])
def test_install_command_names_only_an_existing_extra(module: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    name = module.partition(".")[0]

    error = missing_integration(module, ModuleNotFoundError(name=name))

    wanted = f"'./waypost[{name}]'" if name in project["optional-dependencies"] else name
    assert f"pip install {wanted}" in str(error)
