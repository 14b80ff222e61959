"""Tests for ``waypost register``, and for the registration by the wrapper of ``waypost run``."""

import json
import os
import signal
import socket
import sys
import textwrap
from contextlib import ExitStack
from pathlib import Path

import pytest

import waypost
from tests.support.ports import free_port
from tests.support.processes import Cli, is_alive
from tests.support.waiting import poll_until
from waypost._client.blocking import BlockingRegistry

PROGRAM = """
    import json, os, signal, socket, sys, time

    port, report, behavior = int(sys.argv[1]), sys.argv[2], sys.argv[3]

    def report_health(*_):
        import waypost
        with waypost.connect(cache_dir=None) as registry:
            records = registry.resolve(os.environ["WAYPOST_SERVICE"], health="any").records
        (record,) = (each for each in records if each.instance.id != "p2")
        with open(report, "a") as file:
            print(record.health, file=file)
        if behavior != "stubborn":
            os._exit(7)

    signal.signal(signal.SIGTERM, report_health)
    signal.signal(signal.SIGINT, report_health)
    signal.signal(signal.SIGUSR1, lambda *_: os._exit(5))
    time.sleep(0.3)  # A slow start, during which the program must not be registered.
    listener = socket.create_server(("127.0.0.1", port))
    with open(report, "a") as file:
        print("listening", os.getpid(), os.getpgrp(), file=file)
    while True:
        try:
            listener.accept()[0].close()
        except InterruptedError:
            pass
"""


class Program:
    """A server to wrap. It writes its pid, and its health at each stop signal, to a file."""

    def __init__(self, directory: Path) -> None:
        self.port = free_port()
        self.script = directory / "program.py"
        self.script.write_text(textwrap.dedent(PROGRAM))
        self.report = directory / "report"

    def arguments(self, name: str, behavior: str = "graceful") -> list[str]:
        command = [sys.executable, str(self.script), str(self.port), str(self.report), behavior]
        return ["run", name, "--id", "p1", "--port", str(self.port), "--", *command]

    def output_lines(self) -> list[list[str]]:
        text = self.report.read_text() if self.report.exists() else ""
        return [line.split() for line in text.splitlines()]

    @property
    def pid(self) -> int:
        return int(self.output_lines()[0][1])


@pytest.fixture
def program(tmp_path: Path) -> Program:
    return Program(tmp_path)


def ids(registry: BlockingRegistry, service: str) -> list[str]:
    return [record.instance.id for record in registry.resolve(service, health="any").records]


# Without a program


def test_unconfirmed_deregistration_is_reported_as_failed(cli: Cli) -> None:
    options = ("--port", "8000", "--host", "127.1.0.1")
    with (
        cli.serve() as node,
        cli.start("register", "web", *options, server=node.address) as provider,
    ):
        provider.read_json()
        node.stop()
        result = provider.stop()

    assert "Could not deregister" in result.err
    assert "deregistered" not in result.out


def test_instance_stays_registered_until_sigterm(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    options = ("--port", "8000", "--host", "127.1.0.1", "--zone", "a", "--version", "1.2")
    more = ("--tag", "x", "--tag", "y", "--meta", "k=v=w", "--weight", "2.5", "--id", "w1")
    with cli.start("register", "web", *options, *more, server=server) as provider:
        registered = provider.read_json()
        (record,) = registry.resolve("web").records
        result = provider.stop()

    assert registered["event"] == "registered"
    assert (registered["service"], registered["id"]) == ("web", "w1")
    instance = record.instance
    assert (instance.host, instance.port, instance.weight) == ("127.1.0.1", 8000, 2.5)
    assert (instance.zone, instance.version) == ("a", "1.2")
    assert (instance.tags, instance.meta) == (("x", "y"), {"k": "v=w"})
    assert result.code == 0
    assert [json.loads(line)["event"] for line in result.out.splitlines()] == [
        "drained",
        "deregistered",
    ]
    assert ids(registry, "web") == []


def test_sigint_deregisters_the_instance(cli: Cli, server: str, registry: BlockingRegistry) -> None:
    with cli.start("register", "inter", "--port", "8000", server=server) as provider:
        provider.read_json()
        provider.send_signal(signal.SIGINT)

        assert provider.wait().code == 0
    assert ids(registry, "inter") == []


def test_closed_stdout_does_not_end_the_command(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with cli.start("register", "mute", "--port", "8000", server=server, stdout=writer) as provider:
        os.close(writer)
        poll_until(lambda: ids(registry, "mute"), "the instance is registered")

        assert provider.stop().code == 0
    assert ids(registry, "mute") == []


def test_killed_provider_is_no_longer_resolved(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    registry.register("pair", id="stays", host="127.1.0.2", port=1, ttl=0)
    with cli.start("register", "pair", "--port", "8000", server=server) as provider:
        provider.read_json()
        provider.send_signal(signal.SIGKILL)
        provider.wait()

        poll_until(
            lambda: [i.id for i in registry.resolve("pair").instances] == ["stays"],
            "the killed provider is no longer resolved",
        )


def test_permanent_instance_outlives_the_command(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    result = cli.run(
        "register", "perm", "--port", "5432", "--ttl", "0", "--id", "d1", server=server
    )

    assert result.code == 0
    assert result.json["event"] == "registered"
    assert ids(registry, "perm") == ["d1"]


def test_terminal_output_is_a_sentence(cli: Cli, server: str) -> None:
    options = "--port", "1", "--host", "127.1.0.1", "--id", "w", "--ttl", "0"

    result = cli.show("register", "words", *options, server=server)

    assert result.out.startswith("Registered words/w at 127.1.0.1:1")


def test_unreachable_registry_exits_with_3(cli: Cli) -> None:
    refused = cli.run("register", "web", "--port", "8000", server="127.0.0.1:1")

    assert refused.code == 3
    assert "127.0.0.1:1" in refused.err
    assert "waypost serve" in refused.err


def test_superseded_provider_exits_with_4(cli: Cli, tmp_path: Path) -> None:
    arguments = ("register", "sup", "--port", "8000", "--host", "127.1.0.1", "--id", "s1")
    data = str(tmp_path / "data")
    with cli.serve("--data-dir", data) as node:
        server = node.address
        with ExitStack() as stack:
            # A command that is taken over before it has printed its registration prints none.
            loser = stack.enter_context(cli.start(*arguments, server=server))
            loser.read_json()
            winner = stack.enter_context(cli.start(*arguments, server=server))
            winner.read_json()
            node.kill()  # Both send their incarnations when they reconnect.
            node.start()
            superseded = loser.wait()

            assert superseded.code == 4
            assert "newer than" in superseded.err
            assert winner.is_running
            assert winner.stop().code == 0


def test_provider_registers_again_after_registry_crash(cli: Cli, tmp_path: Path) -> None:
    with cli.serve() as node:  # A restart loses all instances.
        server = node.address
        arguments = ("register", "back", "--port", "8000", "--host", "127.1.0.1", "--id", "b1")
        with cli.start(*arguments, server=server) as provider:
            provider.read_json()
            node.kill()
            provider.wait_for_stderr("Lost the connection to the registry")
            with waypost.connect(node.start().address, cache_dir=None) as client:
                poll_until(
                    lambda: ids(client, "back") == ["b1"], "the provider has registered again"
                )

                assert provider.stop().code == 0
                assert ids(client, "back") == []


# With a program


def test_program_is_registered_once_it_accepts_connections(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with (
        registry.watch("prog") as watch,
        cli.start(*program.arguments("prog"), server=server) as provider,
    ):
        change = next(watch)
        seen = [line[0] for line in program.output_lines()]
        provider.wait_for_stderr("Waypost registered prog/p1")
        provider.stop()

    assert change.kind == "up"
    assert change.record.instance.port == program.port
    assert seen == ["listening"]


def test_program_is_drained_before_it_gets_the_signal(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with cli.start(*program.arguments("gentle"), server=server) as provider:
        provider.wait_for_stderr("Waypost registered gentle/p1")
        consumer = registry.service("gentle")
        consumer.ready()
        with registry.register("gentle", port=9, id="p2"):
            result = provider.stop()

    assert result.code == 7  # The program's exit code.
    assert [line[0] for line in program.output_lines()] == ["listening", "draining"]
    assert "Drained, confirmed by 1 of 1 watcher." in result.err
    assert consumer.instances == ()
    assert ids(registry, "gentle") == []
    assert not is_alive(program.pid)


def test_exited_program_is_deregistered_with_its_exit_code(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with cli.start(*program.arguments("brief"), server=server) as provider:
        provider.wait_for_stderr("Waypost registered brief/p1")
        os.kill(program.pid, signal.SIGUSR1)
        result = provider.wait()

    assert result.code == 5
    assert ids(registry, "brief") == []


def test_killed_program_is_deregistered(
    cli: Cli, server: str, registry: BlockingRegistry, program: Program
) -> None:
    with cli.start(*program.arguments("killed"), server=server) as provider:
        provider.wait_for_stderr("Waypost registered killed/p1")
        os.kill(program.pid, signal.SIGKILL)
        result = provider.wait()

    assert result.code == -signal.SIGKILL
    assert ids(registry, "killed") == []


def test_program_that_never_listens_is_never_registered(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    with registry.watch("never") as watch:
        watch.ready()
        arguments = ("run", "never", "--port", "1", "--", "sh", "-c", "exit 3")
        result = cli.spawn(*arguments, server=server)
        registry.register("never", id="later", host="127.1.0.1", port=1, ttl=0)

        assert next(watch).record.instance.id == "later"
    assert result.code == 3
    assert "Waypost registered" not in result.err
    assert "Exception" not in result.err  # The supervisor exits with the program.


def test_second_signal_kills_a_stubborn_program(cli: Cli, server: str, program: Program) -> None:
    with cli.start(*program.arguments("stub", "stubborn"), server=server) as provider:
        provider.wait_for_stderr("Waypost registered stub/p1")
        provider.send_signal(signal.SIGTERM)
        poll_until(lambda: len(program.output_lines()) == 2, "the program has received the signal")
        provider.send_signal(signal.SIGTERM)
        result = provider.wait()

    assert result.code == -signal.SIGKILL
    assert not is_alive(program.pid)


def test_child_processes_exit_with_the_program(cli: Cli, server: str, program: Program) -> None:
    command = program.arguments("nested")
    start = command.index("--") + 1
    shell = " ".join(command[start:]) + " & wait"
    nested = [*command[:start], "sh", "-c", shell]
    with cli.start(*nested, server=server) as provider:
        provider.wait_for_stderr("Waypost registered nested/p1")
        provider.stop()

    poll_until(lambda: not is_alive(program.pid), "the shell's child has exited")


def test_program_runs_in_its_own_process_group(cli: Cli, server: str, program: Program) -> None:
    with cli.start(*program.arguments("group"), server=server) as provider:
        provider.wait_for_stderr("Waypost registered group/p1")
        ((_, pid, group),) = program.output_lines()

        assert pid == group
        assert int(group) != os.getpgid(provider.pid)
        provider.stop()


def test_program_starts_before_the_registry_is_reachable(cli: Cli, program: Program) -> None:
    node = cli.serve()
    with cli.start(*program.arguments("early"), server=node.address) as provider:
        provider.wait_for_stderr("will keep retrying")
        assert is_alive(program.pid)
        with node:
            provider.wait_for_stderr("Waypost registered early/p1")

            assert provider.stop().code == 7


@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        ("no-such-command-anywhere", 127, "command not found"),
        ("/", 126, "permission denied"),
    ],
)
def test_unrunnable_program_is_reported(
    cli: Cli, server: str, command: str, code: int, message: str
) -> None:
    refused = cli.spawn("run", "web", "--port", "1", "--", command, server=server)

    assert refused.code == code
    assert message in refused.err
    assert len(refused.err.splitlines()) == 1


def test_invalid_arguments_are_reported_before_the_start(
    cli: Cli, server: str, program: Program
) -> None:
    wrong_address = cli.spawn(*program.arguments("web"), server="http://127.0.0.1:8500")
    wrong_name = cli.spawn(*program.arguments("not\na name"), server=server)

    assert wrong_address.code == wrong_name.code == 64
    assert program.output_lines() == []


def test_check_options_add_health_checks(cli: Cli, server: str, registry: BlockingRegistry) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = str(listener.getsockname()[1])
        with cli.start(
            *("register", "checked", "--id", "c1", "--host", "127.0.0.1", "--port", port),
            *("--check", "tcp", "--check-interval", "1s", "--check-timeout", "500ms"),
            server=server,
        ):
            poll_until(lambda: ids(registry, "checked") == ["c1"], "the instance is registered")
    dead = ["register", "dead", "--id", "d1", "--host", "127.0.0.1", "--port", "1", "--ttl", "0"]
    assert cli.run(*dead, "--check", "http=/health", "--check", "grpc=x", server=server).code == 0
    poll_until(
        lambda: all(state.output for state in registry.checks("dead").checks), "every check has run"
    )
    shown = cli.run("list", "checks", "dead", server=server).json
    assert [(each["check"]["id"], each["status"]) for each in shown["checks"]] == [
        ("grpc", "critical"),
        ("http", "critical"),
    ]
    assert "connection refused" in shown["checks"][1]["output"]
    output = cli.show("list", "checks", "dead", server=server).out
    assert "connection refused" in " ".join(output.split())
    assert "has no health checks" in cli.show("list", "checks", "none", server=server).out
    (record,) = registry.resolve("dead", health="any").records
    assert (record.health, record.why) == ("critical", "check 'grpc' is critical")


@pytest.mark.parametrize(
    ("arguments", "option", "remedy"),
    [
        (("--check", "htp=/x"), "--check", "Use http=/PATH, tcp or grpc=SERVICE"),
        (("--check", "http="), "--check", "as in http=/health"),
        (("--check", "http=health"), "--check", "Use a URL that starts with http://"),
        (
            ("--check", "tcp", "--check-interval", "200ms"),
            "--check-interval",
            "between 1 s and 24 h",
        ),
        (
            ("--check", "tcp", "--check-timeout", "25h"),
            "--check-timeout",
            "between 0.001 s and 24 h",
        ),
    ],
)
def test_invalid_check_is_refused_with_option_and_remedy(
    cli: Cli, arguments: tuple[str, ...], option: str, remedy: str
) -> None:
    refused = cli.run("register", "orders", "--port", "80", *arguments, server="127.0.0.1:1")
    assert refused.code == 64
    assert f"Invalid value for {option}" in refused.err
    assert remedy in " ".join(refused.err.split())
