"""Tests for ``waypost up`` and ``waypost run --file``, with real programs."""

import os
import re
import shlex
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from tests.support.ports import free_port
from tests.support.processes import Cli, Process, is_alive
from tests.support.waiting import TIMEOUT_S, poll_until

SERVER = """
import os, socket, sys, urllib.error, urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        text = f"{os.getpid()} {os.environ.get('WAYPOST_VERSION')} {os.environ.get('COLOR')}"
        if url := os.path.expandvars(self.headers.get("call", "")):
            try:
                text = urllib.request.urlopen(url).read().decode()
            except Exception as error:
                text = f"failed: {error}"
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())

print("listening")
port = sys.argv[1] if sys.argv[1:] else os.environ["PORT"]
server = ThreadingHTTPServer(("127.0.0.1", int(port)), Handler)
debugger = socket.create_server(("127.0.0.1", 0))
server.serve_forever()
"""
SERVE = 'command = "python server.py $PORT"'
WEB_AND_ORDERS = f"""
[services.web.run]
{SERVE}
upstreams = {{ HOST = "http://orders.waypost", ORDERS_PORT = 80 }}

[services.orders]
mtls = "enforced"

[services.orders.run]
{SERVE}
replicas = 2
version = "1"
env = {{ COLOR = "red" }}
"""
Up = Callable[..., Process]


@pytest.fixture
def up(cli: Cli) -> Iterator[Up]:
    """Return a function that writes the file, and starts the command."""
    (cli.directory / "server.py").write_text(SERVER)
    (temporary := cli.directory / "tmp").mkdir()
    cli.env["TMPDIR"] = str(temporary)
    cli.env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{cli.env['PATH']}"

    def start(text: str, *arguments: str) -> Process:
        (file := cli.directory / "services.toml").write_text(text)
        return stack.enter_context(cli.start("up", str(file), *arguments))

    with ExitStack() as stack:
        yield start


def _replicas(process: Process) -> dict[str, Any]:
    return {each["name"]: each for each in process.wait_for_event("ready")["replicas"]}


def _get(replica: Any, call: str = "") -> str:
    return httpx.get(f"http://{replica['address']}", headers={"call": call}, timeout=TIMEOUT_S).text


def test_only_the_named_dependency_may_be_called(up: Up, cli: Cli) -> None:
    cli.env["WAYPOST_VERSION"] = "of-the-shell"
    process = up(f"{WEB_AND_ORDERS}\n[services.ads.run]\n{SERVE}")
    replicas, server = _replicas(process), process.wait_for_event("ready")["WAYPOST"]
    seen = set[str]()

    def has_reached_both() -> bool:
        seen.add(_get(replicas["web"], "http://$HOST:$ORDERS_PORT/"))
        return len(seen) == 2

    poll_until(has_reached_both, lambda: f"both replicas respond: {seen}")
    assert all(each.endswith(" 1 red") for each in seen)
    assert _get(replicas["ads"], "http://orders.waypost/").startswith("failed")
    instance = cli.run("resolve", "orders", server=server).json["instances"][0]
    assert httpx.get(f"http://{instance['host']}:{instance['port']}").status_code == 403


@pytest.mark.skipif(sys.platform == "win32", reason="The command is a shell script.")
def test_path_begins_with_the_projects_environment(up: Up, cli: Cli) -> None:
    (commands := cli.directory / ".venv/bin").mkdir(parents=True)
    (commands / "greet").write_text("#!/bin/sh\necho hello from the project\n")
    (commands / "greet").chmod(0o755)

    result = up('[jobs.greet]\ncommand = "greet"', "--", "greet").wait()

    assert result.code == 0, result
    assert "hello from the project" in result.err
    assert "hello from the project" in result.out


def test_no_key_is_left_in_the_users_cache(up: Up, cli: Cli) -> None:
    process = up(WEB_AND_ORDERS)
    server = process.wait_for_event("ready")["WAYPOST"]
    call = "import urllib.request; urllib.request.urlopen('http://orders.waypost/')"

    assert cli.spawn("run", "--", sys.executable, "-c", call, server=server).code == 0

    assert len(list(cli.directory.rglob("*.certificate"))) >= 2
    process.stop()
    assert list(cli.directory.rglob("*.certificate")) == []


def test_dependencies_start_first_and_stop_last(up: Up, cli: Cli) -> None:
    process = up(WEB_AND_ORDERS)
    _replicas(process)

    process.send_signal(signal.SIGINT)
    result = process.wait()

    lines = [" ".join(each.split()) for each in result.err.splitlines()]
    assert lines.index("orders-2 | listening") < lines.index("waypost | Starting web.")
    stops = [each.split()[0] for each in lines if "deregistered" in each.lower()]
    assert (result.code, stops[0], len(stops)) == (0, "web", 3), result
    assert list((cli.directory / "tmp").iterdir()) == []


def test_cycle_starts_together_and_a_job_declares_no_service(up: Up, cli: Cli) -> None:
    process = up(f"""
        [services.a.run]\n{SERVE}\ncalls = ["b"]
        [services.b.run]\n{SERVE}\ncalls = ["a"]
        [jobs.once]
        command = ["python", "-c", "import urllib.request as r; print(r.urlopen('$URL').status)"]
        upstreams.URL = "http://a.waypost"
    """)
    server = process.wait_for_event("ready")["WAYPOST"]

    process.wait_for_stderr("| 200")
    assert cli.run("diff", str(cli.directory / "services.toml"), "--prune", server=server).code == 0
    assert "services.once" not in cli.run("export", server=server).out
    process.wait_for_stderr("once has finished.")
    assert process.stop().code == 0


def test_failed_start_shows_the_output_and_stops_the_others(up: Up) -> None:
    process = up(f"""
        [services.db.run]\n{SERVE}
        [services.web.run]
        command = ["python", "-c", "raise SystemExit('The password is wrong.')"]
        calls = ["db"]
    """)

    result = process.wait()

    assert (result.code, result.out) == (1, "")
    assert "deregistered" in result.err.lower()
    assert "The password is wrong." in result.err.partition("because web exited with code 1")[2]


MIGRATION = f"""
[services.db.run]
{SERVE}

[jobs.migrate]
command = "sh -c 'until test -s code; do sleep 0.05; done; echo No table.; exit $$(cat code)'"
calls = ["*"]

[services.web.run]
{SERVE}
after = ["migrate"]
"""


def test_program_starts_when_its_job_has_succeeded(up: Up, cli: Cli) -> None:
    process = up(MIGRATION)

    process.wait_for_stderr("Waiting for migrate.")
    assert ("Starting web" in process.err, process.out) == (False, "")
    (cli.directory / "code").write_text("0")

    assert _get(_replicas(process)["web"])
    events = "| listening", "Starting migrate.", "migrate has finished.", "Starting web."
    assert sorted(events, key=process.err.index) == list(events)


def test_job_runs_after_its_service_and_paused_programs_do_not_run(up: Up, cli: Cli) -> None:
    cli.env["COUNT"] = "0"
    process = up(f"""
        [jobs.purge]\ncommand = "python -V"\nafter = ["web"]
        [jobs.warm]\ncommand = "python -V"\nafter = ["ads"]
        [services.web.run]\n{SERVE}\ncalls = ["ads"]
        [services.ads.run]\n{SERVE}\nreplicas = 0
        [workers.mail]\ncommand = "python -V"\nreplicas = "${{COUNT:-2}}"
    """)

    assert _replicas(process).keys() == {"purge", "web"}
    process.wait_for_stderr("purge has finished.")
    assert process.err.index("| listening") < process.err.index("Starting purge.")
    assert "mail is paused" in process.err
    assert "warm does not run, because ads is paused." in process.err
    assert cli.run("status", server=process.wait_for_event("ready")["WAYPOST"]).code == 0


def test_volumes_and_temporary_paths_are_ordinary_folders(up: Up, cli: Cli) -> None:
    paths = 'volumes = ["public/uploads"]\ntemporary = ["log"]'

    up(f"[services.web.run]\n{SERVE}\n{paths}").wait_for_event("ready")

    assert (cli.directory / "public/uploads").is_dir()
    assert (cli.directory / "log").is_dir()


def test_failed_job_stops_the_start(up: Up, cli: Cli) -> None:
    (cli.directory / "code").write_text("3")

    result = up(MIGRATION).wait()

    assert (result.code, result.out, "Starting web" in result.err) == (1, "", False)
    assert "No table." in result.err.partition("because migrate exited with code 3")[2]


def test_job_that_nothing_awaits_neither_delays_nor_stops_the_others(up: Up, cli: Cli) -> None:
    process = up(MIGRATION.replace('after = ["migrate"]', ""))
    web = _replicas(process)["web"]

    (cli.directory / "code").write_text("3")

    process.wait_for_stderr("migrate exited with code 3.")
    assert _get(web)
    assert process.stop().code == 1


def test_name_selects_a_program_with_its_dependencies(up: Up, cli: Cli) -> None:
    other = '[services.ads.run]\ncommand = "./unbuilt $UNSET"'
    process = up(f"{WEB_AND_ORDERS}\n{other}", "web")

    assert _replicas(process).keys() == {"web", "orders-1", "orders-2"}
    server = process.wait_for_event("ready")["WAYPOST"]
    assert "min_instances = 0" in cli.run("export", server=server).out


def test_file_with_a_namespace_runs_and_only_warns_of_a_foreign_service(up: Up) -> None:
    text = WEB_AND_ORDERS.replace("upstreams =", 'calls = ["billing/api"]\nupstreams =')
    process = up(f'namespace = "shop"\n{text}', "web")

    web = _replicas(process)["shop.web"]
    assert _get(web, "http://$HOST:$ORDERS_PORT/").endswith(" 1 red")
    assert "web calls billing/api, which this file does not start" in process.err


def test_callers_wait_for_the_program_in_the_second_terminal(up: Up, cli: Cli) -> None:
    process = up(WEB_AND_ORDERS, "--without", "orders")
    process.wait_for_stderr("Waiting for orders (run it in a second terminal)")
    assert "Starting" not in process.err
    login, _, *arguments = shlex.split(re.findall(r" WAYPOST=.*", process.err)[0])

    with cli.start(*arguments, server=login.removeprefix("WAYPOST=")):
        assert login.endswith("/orders.token")
        assert _get(_replicas(process)["web"], "http://$HOST:$ORDERS_PORT/").endswith(" 1 red")


def test_left_out_job_counts_once_it_has_succeeded(up: Up, cli: Cli) -> None:
    process = up(MIGRATION.replace("calls =", 'zone = "$ZONE"\ncalls ='), "--without", "migrate")
    process.wait_for_stderr("Run it in a second terminal")
    login, _, *arguments = shlex.split(re.findall(r" WAYPOST=.*", process.err)[0])
    server = login.removeprefix("WAYPOST=")
    (cli.directory / "code").write_text("0")

    assert cli.spawn(*arguments, server=server).code == 64
    assert cli.run("list", "jobs", server=server).json["jobs"][0]["state"] == "failed"
    assert "Starting web" not in process.err
    assert cli.spawn(*arguments[:-1], "--zone", "a", "migrate", server=server).code == 0
    assert _get(_replicas(process)["web"])


def test_command_gets_the_upstreams_and_its_code_is_returned(up: Up, cli: Cli) -> None:
    cli.env["HOST"] = cli.env["DSN"] = "production.invalid"
    (cli.directory / ".env").write_text("KEY=secret")
    seed = "[jobs.seed]\ncommand = \"sh -c 'sleep 2; touch seeded'\""
    seed += '\nupstreams = { HOST = "http://orders.waypost", ORDERS_PORT = 80 }'
    seed += '\nenv = { DSN = "http://$HOST:$ORDERS_PORT", KEY = "$KEY" }'
    test = (
        f"import os, urllib.request; os.stat('{cli.directory}/seeded');"
        "print(urllib.request.urlopen(os.path.expandvars('$DSN')).read(), os.environ['KEY']);"
        "exit(7)"
    )

    result = up(f"{WEB_AND_ORDERS}\n{seed}", "--", "python", "-c", test).wait()

    assert re.fullmatch(r"b'\d+ 1 red' secret\n", result.out), result
    assert (result.code, result.err.lower().count("deregistered")) == (7, 3)


def test_pytest_may_treat_warnings_as_errors(cli: Cli) -> None:
    """pytest 9 warns about the package of a plugin that is imported before it starts."""
    (cli.directory / "conftest.py").write_text(
        "import pytest\npytest.register_assert_rewrite('waypost')"
    )
    (cli.directory / "test_a.py").write_text("def test_a(): pass")
    script = f"import pytest, waypost; exit(pytest.main(['-Werror', '{cli.directory}']))"

    assert cli.spawn("run", "--", sys.executable, "-c", script).code == 0


def test_signal_reaches_the_command_before_the_programs_stop(up: Up) -> None:
    script = "trap 'echo cleaned; exit 5' TERM; echo running >&2; while :; do sleep 0.05; done"
    process = up(f"[services.web.run]\n{SERVE}", "--", "sh", "-c", script)
    process.wait_for_stderr("\nrunning")

    process.send_signal(signal.SIGTERM)
    result = process.wait()

    assert (result.code, result.out) == (5, "cleaned\n")
    assert result.err.index("command exited with code 5") < result.err.index("Stopping")


OUTSIDE = """
[services.db.run]
command = "./unbuilt"

[jobs.show]
command = "printenv URL"
upstreams.URL = "${URL:-postgresql://db.waypost/shop}"
"""


def test_outside_address_needs_the_option(up: Up, cli: Cli) -> None:
    (cli.directory / ".env").write_text(f"URL={(url := 'postgresql://u:hunter2@pg.invalid/a')}")

    refused, allowed = up(OUTSIDE, "show").wait(), up(OUTSIDE, "show", "--allow-outside").wait()

    assert "$URL from .env leads to pg.invalid" in refused.err
    assert (refused.code, "hunter2" in refused.err) == (64, False)
    assert (allowed.code, f"| {url}\n" in allowed.err) == (0, True), allowed
    assert "URL leads to pg.invalid, outside Waypost." in allowed.err


def test_neither_a_command_nor_a_second_terminal_gets_an_outside_address(up: Up, cli: Cli) -> None:
    cli.env["URL"] = "postgresql://pg.invalid/a"
    assert "leads to pg.invalid" in up(OUTSIDE, "db", "--", "true").wait().err

    cli.env["URL"] = ""
    up(OUTSIDE, "--without", "db", "--without", "show").wait_for_stderr("show.token URL= waypost")


def test_options_take_variables_also_from_the_env_file(up: Up, cli: Cli) -> None:
    (cli.directory / ".env").write_text(f"SHA=abc\nCOLOR=secret\nWEB_PORT={(port := free_port())}")

    web = _replicas(up(f'[services.web.run]\n{SERVE}\nversion = "$SHA"\nport = "$WEB_PORT"'))["web"]

    assert (web["address"], _get(web).split()[1:]) == (f"127.0.0.1:{port}", ["abc", "None"])


def test_failing_check_is_named_while_the_command_waits(up: Up) -> None:
    process = up(f'[services.web.run]\n{SERVE}\ncheck = "tcp=:{free_port()}"')

    process.expect(lambda: re.search(r"Waiting for web \(.*refused", process.err), "it says why")

    assert process.stop().code == 1


def test_port_in_the_variable_is_preferred_to_other_open_ports(up: Up) -> None:
    process = up('[services.web]\nmtls = "enforced"\nrun.command = "python server.py"')

    assert _get(_replicas(process)["web"]).endswith(" None None")


@pytest.mark.parametrize(("key", "fix"), [("", "$PORT, or set"), ("port = FREE", "or correct")])
def test_program_on_another_port_is_not_registered(up: Up, key: str, fix: str) -> None:
    port = free_port()
    key = key.replace("FREE", str(free_port()))
    command = f"python -m http.server --bind 127.0.0.1 {port}"
    process = up(f'[services.web.run]\ncommand = "{command}"\n{key}')

    process.wait_for_stderr(f"The program listens only on {port}.")

    err = process.stop().err
    assert f"{fix} the key 'port'" in err
    assert "Waypost registered" not in err


def test_job_ends_although_it_leaves_a_daemon(up: Up, cli: Cli) -> None:
    (cli.directory / "job.py").write_text(
        "import os, signal, socket\n"
        "listener = socket.create_server(('127.0.0.1', 0))\n"
        "if os.fork() == 0:\n"
        "    os.setsid()\n"
        "    signal.pause()\n"
    )
    process = up(f"""
        [jobs.migrate]
        command = "python job.py"
        [services.web.run]\n{SERVE}
        after = ["migrate"]
    """)

    assert "web" in _replicas(process)
    process.wait_for_stderr("the processes that it has left are stopped")


def test_refusal_is_printed_once_and_before_the_program_exits(up: Up, cli: Cli) -> None:
    (cli.directory / "deaf.py").write_text(
        "import os, signal, socket\n"
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        "listener = socket.create_server(('', int(os.environ['PORT'])))\n"
        "while not os.path.exists('exit'):\n"
        "    listener.settimeout(0.05)\n"
        "    try:\n"
        "        listener.accept()[0].close()\n"
        "    except TimeoutError:\n"
        "        pass\n"
    )
    process = up('[services.web]\nmtls = "enforced"\nrun.command = "python deaf.py"')

    process.wait_for_stderr("which bypasses mutual TLS")
    (cli.directory / "exit").touch()

    output, _, summary = process.wait().err.partition("because web exited with code")
    assert output.count("which bypasses mutual TLS") == 1
    assert "or set mtls_port and close port" in output
    assert summary


def test_later_crash_is_reported_and_the_rest_keeps_running(up: Up) -> None:
    replicas = _replicas(process := up(WEB_AND_ORDERS))

    os.kill(int(_get(replicas["orders-1"]).split()[0]), signal.SIGKILL)

    process.wait_for_stderr("orders-1 was killed by signal 9")
    assert _get(replicas["web"], "http://orders.waypost/") == _get(replicas["orders-2"])
    assert process.stop().code == 1


def test_nothing_survives_a_killed_command(up: Up, cli: Cli) -> None:
    _replicas(process := up(f"[services.web.run]\n{SERVE}"))
    descendants = [each.pid for each in psutil.Process(process.pid).children(recursive=True)]

    process.kill()

    poll_until(lambda: not any(map(is_alive, descendants)), "all processes have ended")
    assert list((cli.directory / "tmp").iterdir()) == []


def test_options_of_run_override_the_file(up: Up, cli: Cli) -> None:
    server, port = up(WEB_AND_ORDERS).wait_for_event("ready")["WAYPOST"], free_port()
    file = str(cli.directory / "services.toml")
    options = "--version", "2", "--port", str(port), "--id", "canary"

    with cli.start("run", "--file", file, "orders", *options, server=server, cwd="/") as canary:
        canary.wait_for_stderr("Waypost registered")

        assert _get({"address": f"127.0.0.1:{port}"}).endswith(" 2 red")
        instances = cli.run("resolve", "orders", server=server).json["instances"]
        assert [each["version"] for each in instances if each["id"] == "canary"] == ["2"]


def test_env_builds_on_upstreams_and_keeps_calls_by_name(up: Up) -> None:
    process = up(f"""
        [services.orders.run]\n{SERVE}\nversion = "1"
        [services.web.run]\n{SERVE}
        upstreams = {{ HOST = "orders.waypost", ORDERS_PORT = 80 }}
        env = {{ URL = "http://$HOST:$ORDERS_PORT/", PYTHONPATH = "lib" }}
    """)
    web = _replicas(process)["web"]

    assert _get(web, "$URL").endswith(" 1 None")
    assert _get(web, "http://orders.waypost/").endswith(" 1 None")


@pytest.mark.parametrize("line", ['directory = "missing"', 'env.PASSWORD = "$UNSET"'])
def test_run_names_the_key_that_does_not_fit_the_machine(cli: Cli, line: str) -> None:
    (file := cli.directory / "services.toml").write_text(f'[jobs.a]\ncommand = "true"\n{line}')

    result = cli.run("run", "--file", str(file), "a")

    assert (result.code, f"jobs.a.{line.split(maxsplit=1)[0]}: " in result.err) == (64, True), (
        result
    )


MISTAKES = {
    '[services.a.run]\ncommand = "python $PROT"': "run.command: The variable $PROT is not set.",
    "[services.a]": "has no program",
    '[services.a.run]\ncommand = "./missing"': "services.a.run.command: Cannot find the program",
    f'[services.a.run]\n{SERVE}\ndirectory = "b"': "services.a.run.directory: ",
    f"[services.a.run]\n{SERVE}\nport = 1\nreplicas = 2": "run.port: Several replicas cannot",
    f"[services.a.run]\n{SERVE}\nport = BUSY": "services.a.run.port: The port",
    f'[jobs.a]\n{SERVE}\ncalls = ["a"]': "jobs.a.calls: a is a job, which cannot be called.",
    f'[services.a.run]\n{SERVE}\nport = "${{P:-http}}"': "services.a.run.port: ",
    f'[services.a.run]\n{SERVE}\ncheck = "ping"': "services.a.run.check",
    f'[services.a.run]\n{SERVE}\nopen = "/metrics"': "services.a.run",
}


@pytest.mark.parametrize("text", MISTAKES)
def test_mistake_is_named_before_anything_starts(up: Up, text: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        result = up(text.replace("BUSY", str(busy.getsockname()[1]))).wait()

    assert (result.code, "services.toml" in result.err, "Starting" in result.err) == (
        64,
        True,
        False,
    )
    assert MISTAKES[text] in result.err


SINGLETON = """
[workers.beat]
command = ["python", "-c", "import os, time; print('beating', os.getpid()); time.sleep(600)"]
singleton = true
memory = "64M"
"""


def _beats(process: Process) -> list[int]:
    return [int(pid) for pid in re.findall(r"beating (\d+)", process.err)]


def test_singleton_runs_and_stops_like_any_worker(up: Up) -> None:
    process = up(SINGLETON)
    process.wait_for_event("ready")
    process.wait_for_stderr("beating")

    assert process.stop().code == 0
    assert "stands by" not in process.err
    assert not is_alive(_beats(process)[0])


@pytest.mark.skipif(sys.platform == "win32", reason="A singleton has no lock there.")
@pytest.mark.outside_gate("It waits until a lock has expired.")
def test_singleton_starts_again_after_the_registry_has_slept(up: Up) -> None:
    process = up(SINGLETON)
    process.wait_for_event("ready")
    process.wait_for_stderr("beating")
    (first,) = _beats(process)

    process.pause()
    poll_until(lambda: not is_alive(first), lambda: "the worker has lost its lock")
    process.resume()

    poll_until(lambda: len(_beats(process)) == 2, lambda: f"it runs again: {process.err}")
    assert process.stop().code == 0
