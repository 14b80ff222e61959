"""``waypost run`` keeps the token out of the environment, and all processes still call by name."""

import os
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.support.ports import free_port
from tests.support.staging import Staging, staging_registry
from tests.support.waiting import TIMEOUT_S, poll_until

PROGRAM = """
import multiprocessing, os, subprocess, sys, time
import waypost

CHILD = [sys.executable, __file__, "report()"]


def outcome():
    with waypost.connect(cache_dir=None, timeout=30) as registry:
        registry.resolve("orders")
    return "exposed" if "wpt_" in str(os.environ) else "resolved"


def report():
    print(outcome(), flush=True)


def outlive_parent():
    if os.fork():
        os._exit(0)
    while os.path.exists(os.environ["WAYPOST"][1:]):
        time.sleep(0.05)


def app(_, respond):
    respond("200 OK", [])
    return [outcome().encode()]


if __name__ == "__main__":
    exec(sys.argv[1])
"""
AS_NOBODY = "setpriv --reuid 65534 --inh-caps +dac_read_search --ambient-caps +dac_read_search"
"""The capability gives access to a Python in root's home, but not to the descriptors in /proc."""
AFTER_PARENT = "['sh', '-c', 'while [ -e ${WAYPOST#@} ]; do sleep 0.1; done; \"$@\"', '-', *CHILD]"
DETACH = "outlive_parent(); os.closerange(3, 1024)"
"""Celery 5 does this before ``execv`` for --detach, and supervisord 4 before ``execve``."""
SPAWN = "multiprocessing.get_context('spawn').Process(target=report).start()"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="changes the user")


@pytest.fixture(scope="module")
def staging(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Staging]:
    with staging_registry(tmp_path_factory.mktemp("staging")) as staging:
        (staging.directory / "program.py").write_text(PROGRAM)
        yield staging


@pytest.fixture
def token(staging: Staging) -> str:
    return Path(staging.token("staging")[1:]).read_text().strip().removeprefix("WAYPOST=")


@pytest.mark.parametrize(
    ("launcher", "code"),
    [
        pytest.param("--", "subprocess.run(CHILD)", id="child"),
        pytest.param("--", SPAWN, id="spawned"),
        pytest.param("--", f"subprocess.Popen({AFTER_PARENT})", id="orphan"),
        pytest.param("--", f"{DETACH}; os.execv(CHILD[0], CHILD)", id="execv"),
        pytest.param("--", f"{DETACH}; os.execve(CHILD[0], CHILD, os.environ)", id="execve"),
        pytest.param("--", f"outlive_parent(); {SPAWN}", id="spawned-by-orphan"),
        pytest.param("job --", "report()", id="wrapper"),
        pytest.param(f"job -- {AS_NOBODY}", SPAWN, id="other-user", marks=needs_root),
    ],
)
def test_descendant_logs_in_without_a_token_in_its_environment(
    staging: Staging, token: str, launcher: str, code: str
) -> None:
    command = *launcher.split(), sys.executable, str(staging.directory / "program.py"), code
    with staging.cli.start("run", *command, server=token, own_group=True) as process:
        poll_until(lambda: process.out or "Error" in process.err, "the descendant has reported")

        assert process.out == "resolved\n", process


@needs_root
@pytest.mark.parametrize("is_file", [False, True])
def test_gunicorn_worker_of_another_user_logs_in(
    staging: Staging, token: str, is_file: bool
) -> None:
    # The master imports everything, because the other user may be unable to read this Python.
    (staging.directory / "gunicorn.conf.py").write_text("import program; program.outcome()")
    address = f"127.0.0.1:{free_port()}"
    line = f"run -- {sys.executable} -m gunicorn program:app --preload --user nobody -b {address}"
    server = "@staging.token" if is_file else token
    with staging.cli.start(
        *line.split(), server=server, cwd=staging.directory, own_group=True
    ) as process:
        process.wait_for_stderr("Booting worker")

        assert httpx.get(f"http://{address}/", timeout=TIMEOUT_S).text == "resolved", process


@needs_root
def test_private_file_is_closed_to_other_users_and_ends_with_the_program(
    staging: Staging, token: str
) -> None:
    script = 'echo "${WAYPOST#@}"; cat "${WAYPOST#@}"; setpriv --reuid 65534 cat "${WAYPOST#@}"'
    result = staging.cli.spawn("run", "--", "sh", "-c", script, server=token)

    path, content = result.out.split()
    assert content == token
    assert "Permission denied" in result.err
    assert not Path(path).exists()


def test_child_without_the_variable_does_not_inherit_the_file(staging: Staging, token: str) -> None:
    code = "import subprocess; subprocess.run(['/bin/ls', '-l', '/proc/self/fd'], env=%s)"
    for env, is_inherited in ("None", True), ("{}", False):
        result = staging.cli.spawn("run", "--", sys.executable, "-c", code % env, server=token)
        assert ("/dev/shm/waypost" in result.out) == is_inherited


def test_own_file_is_found_from_another_directory(staging: Staging) -> None:
    command = shlex.split("run -- sh -c 'echo $WAYPOST'")
    result = staging.cli.spawn(*command, server="@staging.token", cwd=staging.directory)

    assert result.out.strip() == staging.token("staging")


@pytest.mark.outside_gate("The refusal is logged only after the timeout of 10 s.")
def test_refused_program_is_not_called_deregistered(staging: Staging) -> None:
    port = str(free_port())
    server = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", port]
    arguments = "run", "prod/orders", "--port", port, "--", *server
    with staging.cli.start(*arguments, server=staging.token("staging")) as command:
        command.expect(lambda: "could not be registered" in command.err, "the refusal is logged")
        assert "Deregistered" not in command.stop().err
