"""Test the base install, the oldest version of every dependency, and the versions in the image.

    .ci/full floors

Waypost is installed into a clean environment. Each stage then installs the lower bounds of some
extras and runs the tests that exercise them. There are several stages because some extras need
newer versions of packages that others also use.

The image has its own lock, which can be ahead of the one that the other tests use.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
import venv
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS: dict[str, list[str]] = PROJECT["optional-dependencies"]
OLD_APPLICATION = ("fastapi==0.110.0", "django==4.2", "pyopenssl==24.0.0")
"""The base install must work beside these, without replacing them or their dependencies."""
PYTEST = ("-m", "pytest", "--quiet", "--durations=3", "-p", "no:cacheprovider")
TEST_TOOLS = (
    "pytest>=9,<9.2",
    "pytest-timeout",
    "pytest-xdist",
    "greenlet",
    "hypothesis",
    "celery",
    "dnspython",
    "opentelemetry-sdk",
    "gevent",
    "h2",
    "hypercorn",
    "psutil",
    "starlette",
    "websockets",
    "xds-protos==1.66.0",  # Newer versions would upgrade protobuf.
)
NEEDS_FRAMEWORKS = (
    "tests/system/integrations/test_asgi_hook.py",
    "tests/system/proxy/test_browser.py",
    "tests/system/proxy/test_validators.py",
)
"""These tests import web frameworks or Playwright, which would upgrade the packages under test."""
TLS_TESTS = (
    "tests/system/cli/test_ca.py",
    "tests/unit/apps/proxy/test_inbound.py",
    "tests/unit/base/net/test_tls.py",
    "tests/unit/base/protocol/access",
    "tests/unit/client/link/test_node_tls.py",
    "tests/unit/server/api/rest/test_https.py",
    "tests/unit/server/cluster/test_peer_credentials.py",
    "tests/unit/server/features/access/test_workload_logins.py",
    "tests/unit/server/pki",
)
"""These run on the image's versions, because the other lock holds back cryptography."""


class Stage(NamedTuple):
    extras: tuple[str, ...]
    tests: tuple[str, ...]
    keywords: str
    """An expression for ``pytest -k``."""
    sync_backend: str
    """Only imported, because its tests need a real server that is slow to start."""
    workers: int = 0
    """The number of processes that share the tests, or 0 if they are too few to be worth it."""


STAGES = (
    Stage(
        extras=(
            *("proxy", "server", "consul", "etcd", "notify", "xds", "zookeeper"),
            *("aiohttp", "grpc", "httpx", "otel", "requests", "urllib3"),
        ),
        tests=(
            "tests/compat/xds/system/test_startup.py",
            "tests/system/cli/test_main.py",
            "tests/system/cli/test_messages.py",
            "tests/system/cli/test_resolve.py",
            "tests/system/integrations",
            "tests/system/proxy",
            "tests/unit/integrations",
            "tests/unit/base/protocol",
            "tests/compat/consul/unit/test_filters.py",
            "tests/compat/nacos/unit/test_grpc.py",
            "tests/unit/server/api/rest/test_connection.py",
            "tests/unit/server/api/rest/test_routes.py",
            "tests/compat/xds/unit/test_resources.py",
            "tests/compat/xds/unit/test_server.py",
            "tests/unit/server/features/access/test_workload_logins.py",
            "tests/unit/server/features/diagnostics/test_history.py",
            "tests/unit/server/pki",
        ),
        # The first case expects the wording of a newer click. In the second, the oldest httpx and
        # httpcore2 fail to import, even without Waypost. The others need more libraries.
        keywords=(
            "not (dedline or every_client_works_with_lazy or mocks_see_the_name or respx_matches"
            " or responses_matches or cassette_replays or calls_by_name_on_trio)"
        ),
        sync_backend="zookeeper",
        workers=4,
    ),
    Stage(
        extras=("kubernetes",),
        tests=("tests/compat/sync/unit/test_kubernetes_ports.py",),
        keywords="",
        sync_backend="kubernetes",
    ),
)


def floors(requirements: Iterable[str]) -> list[str]:
    """Pin each package to its lower bound, or to the highest one if it is listed several times."""
    versions: dict[str, list[Version]] = {}
    for requirement in map(Requirement, requirements):
        if requirement.name != PROJECT["name"]:
            (bound,) = (spec.version for spec in requirement.specifier if spec.operator == ">=")
            versions.setdefault(requirement.name, []).append(Version(bound))
    return [f"{name}=={max(bounds)}" for name, bounds in versions.items()]


def run(*command: str | Path, **variables: str) -> None:
    """Run a command in the repository, and exit if it fails."""
    print("$", *command, flush=True)
    if code := subprocess.call(command, cwd=ROOT, env=os.environ | variables):
        sys.exit(code)


def build_wheel(directory: Path) -> Path:
    """Build from a copy, so that the checkout's build products are neither used nor changed."""
    source = directory / "source"
    shutil.copytree(ROOT / "src", source / "src", ignore=shutil.ignore_patterns("*.pyc"))
    for name in ("pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    pip_wheel = (sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps")
    run(*pip_wheel, "--wheel-dir", directory, source)
    (wheel,) = directory.glob("*.whl")
    return wheel


def create_environment(directory: Path) -> Path:
    """Create an empty virtual environment, and return its Python."""
    venv.create(directory, symlinks=True)
    return directory / "bin/python"


def install(python: Path, *requirements: str | Path) -> None:
    options = ("--quiet", "--only-binary", ":all:", "--no-compile")
    run(sys.executable, "-m", "pip", "--python", python, "install", *options, *requirements)


def installed(python: Path) -> set[str]:
    """Return the names and versions of the packages in an environment."""
    return {path.name for path in python.parents[1].glob("lib/*/site-packages/*.dist-info")}


def check_base_install(python: Path, *options: str) -> None:
    """Run the clients with this Python, and the server with the development environment."""
    names = {package.partition("-")[0] for package in installed(python)}
    assert not names & {"httptools", "uvloop"}, names
    tests = ("-p", "no:schemathesis", "tests/system/processes/test_base_install.py")
    run(sys.executable, *PYTEST, *tests, *options, BASE_PYTHON=str(python))


def check_beside_old_application(python: Path, wheel: Path) -> None:
    install(python, *OLD_APPLICATION)
    before = installed(python)
    install(python, wheel)
    assert not (replaced := before - installed(python)), f"Installing Waypost replaced {replaced}"
    check_base_install(python, "-k", "unix and (plain_classes or secured_node)")


def check_floors(python: Path, wheel: Path) -> None:
    untested = EXTRAS.keys() - {extra for stage in STAGES for extra in stage.extras}
    assert not untested, f"Add these extras to a stage: {untested}"
    install(python, wheel, *floors(PROJECT["dependencies"]))
    check_base_install(python)
    for stage in STAGES:
        requirements = [line for extra in stage.extras for line in EXTRAS[extra]]
        if "server" in stage.extras:
            requirements += PROJECT["dependencies"]
        install(python, *floors(requirements), *TEST_TOOLS)
        run(python, "-c", f"import waypost._compat.sync.backends.{stage.sync_backend}")
        # Old releases use APIs that Python has deprecated since.
        options = ("-W", "ignore::DeprecationWarning", "--numprocesses", str(stage.workers))
        ignored = (f"--ignore={path}" for path in NEEDS_FRAMEWORKS)
        selection = ("-m", "not prove", "-k", stage.keywords, *ignored)
        run(python, *PYTEST, *options, *selection, *stage.tests)


def check_image_versions(python: Path, wheel: Path) -> None:
    install(python, "--requirement", "requirements/image.txt")
    locked = installed(python)
    install(python, wheel, "--group", "test")
    assert not (replaced := locked - installed(python)), f"The tests' tools replaced {replaced}"
    run(python, *PYTEST, "--numprocesses", "2", "-m", "not prove", *TLS_TESTS)


def main(directory: Path) -> None:
    wheel = build_wheel(directory)
    check_beside_old_application(create_environment(directory / "application"), wheel)
    check_floors(create_environment(directory / "floors"), wheel)
    check_image_versions(create_environment(directory / "image"), wheel)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
