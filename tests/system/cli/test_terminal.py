"""Control characters in untrusted text are escaped in terminal output and in logs."""

import asyncio
import json
import logging
import re
import socket
import sys
import threading
import unicodedata
from collections.abc import Callable, Iterator

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.processes import Capture, Cli
from tests.support.scripted_node import Peer, Responder, scripted
from waypost._base.os.stderr_log import OneLine
from waypost._base.os.terminal import visible, warn
from waypost._base.protocol.health_checks import Check, CheckState
from waypost._base.protocol.native import admin_wire, provider_wire, wire
from waypost._base.protocol.native.diagnostics import FailingRoute, ServiceHealth, TrafficList
from waypost._base.protocol.native.frames import encode_frame
from waypost._base.protocol.native.programs import ProgramList
from waypost._base.protocol.problems import NodeProblem
from waypost._cli import output
from waypost._cli.output import echo
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import BOOTSTRAP, PEER_VERSION, BootstrapRequest
from waypost.model import Instance, Record

HOSTILE = "\x1b]0;owned\x07\r\x08\x9b2J\nhealth  passing\x85\u2028\u202egnissap\u2066\x7f"
CONTROL_CHARACTERS = [
    chr(code) for code in (*range(32), *range(0x7F, 0xA0), 0x2028, 0x2029, 0x202E, 0x2067)
]

texts = st.text(st.characters() | st.sampled_from(CONTROL_CHARACTERS))


def control_characters(shown: str) -> list[str]:
    """Return the characters that a terminal would interpret, except for newlines."""
    kinds = ("Cc", "Zl", "Zp", "Cs")
    bidi_controls = {"LRE", "RLE", "LRO", "RLO", "LRI", "RLI", "FSI", "PDF", "PDI"}
    return [
        each
        for each in shown
        if each != "\n"
        and (
            unicodedata.category(each) in kinds or unicodedata.bidirectional(each) in bidi_controls
        )
    ]


def record(text: str) -> Record:
    instance = Instance(
        text, text, text, 80, zone=text, version=text, tags=(text,), meta={text: text}
    )
    return Record(instance, "passing", 0, text, False, "", 1)


def printed(write: Callable[[], None]) -> str:
    """Return the output of a function, without colors."""
    stream = Capture()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdout", stream)
        patch.setattr(sys, "stderr", stream)
        write()
    return stream.text


@given(texts)
def test_tables_and_messages_escape_control_characters(text: str) -> None:
    def write() -> None:
        output.print_instances([record(text)], note=text)
        output.print_table((text, "B", "C"), [(text, output.styled(text, "red"), text)])
        output.print_line(text, output.styled(text, "dim"))
        output.print_warning(text)
        echo(text)
        warn(text)

    assert control_characters(printed(write)) == []


@given(texts)
def test_message_with_untrusted_text_is_one_line(text: str) -> None:
    assert len(printed(lambda: warn(text)).splitlines()) == 1
    assert len(printed(lambda: echo(f"- {text}")).splitlines()) == 1


@given(texts, texts)
def test_log_record_is_one_line(text: str, error: str) -> None:
    try:
        raise ValueError(error)
    except ValueError:
        failed = logging.LogRecord(text, 40, "", 1, "%s left", (text,), sys.exc_info())

    line = OneLine().format(failed)

    assert control_characters(line + "\n") == []
    assert len(line.splitlines()) == 1


def test_bootstrap_request_cannot_inject_log_lines(
    cli: Cli,
) -> None:
    request = BootstrapRequest(PEER_VERSION, 5, HOSTILE, "nowhere", [])
    with cli.serve("--data-dir", str(cli.directory / "data")) as node:
        host, port = node.address.rsplit(":", 1)
        with socket.create_connection((host, int(port))) as unauthenticated:
            unauthenticated.sendall(encode_frame(BOOTSTRAP, 1, peer_frames.encode(request)))
            node.process.wait_for_stderr("is joining.\n")
        log = node.stop().err

    assert control_characters(log) == []
    assert all(re.match(r"\d{4}-\d\d-\d\dT\S+Z [A-Z]+ waypost", line) for line in log.splitlines())


@given(texts.filter(lambda text: text.isascii() or text.encode(errors="ignore").decode() == text))
def test_json_output_round_trips_without_control_characters(text: str) -> None:
    line = printed(lambda: output.print_json({"why": text}))

    assert json.loads(line) == {"why": text}
    assert control_characters(line) == []


@pytest.mark.parametrize("text", ["größer", "サービス", "👩‍🚀 v2", "שירות", "C:\\x1b", ""])
def test_printable_text_is_not_escaped(text: str) -> None:
    assert visible(text) == text


@pytest.fixture(scope="module")
def hostile_node() -> Iterator[str]:
    """Start a node whose responses contain control characters in every text field."""
    check = CheckState(
        "web", "w1", "", Check(id=HOSTILE, kind="tcp", target="a:1"), "critical", HOSTILE, 0, 1
    )
    status = wire.NodeStatus(
        *[HOSTILE] * 6, 1, 1, True, False, 1.0, 1, 1, 1, 1, 1, [HOSTILE],
        1, [NodeProblem(HOSTILE, "critical", HOSTILE)], unready_reason=HOSTILE,
    )  # fmt: skip
    member = admin_wire.MemberView(HOSTILE, 1, HOSTILE, "leader", True, 1, 0)
    cluster = admin_wire.ClusterState(
        HOSTILE, HOSTILE, HOSTILE, 1, True, HOSTILE, 1, 1, [member], HOSTILE
    )
    down = ServiceHealth("down" + HOSTILE, 0, 0, {}, state="down", why=HOSTILE)
    route = FailingRoute(
        service=HOSTILE, route=HOSTILE, version=HOSTILE, failures=1, statuses={HOSTILE: 1},
        instances=[HOSTILE], has_more_instances=False, first_ms=1, last_ms=1,
    )  # fmt: skip
    inspected = {"states": [down], "traffic": TrafficList(False, {}), "routes": [route]}
    inspected["programs"] = ProgramList([])
    responses: dict[int, tuple[int, object]] = {
        wire.RESOLVE: (wire.RESOLVED, wire.Resolved(1, 0, "follower", True, [record(HOSTILE)])),
        wire.LIST: (
            wire.SERVICES,
            wire.Services(1, 0, "follower", [wire.ServiceSummary(HOSTILE, 1, 1, 1)]),
        ),
        wire.CHECKS: (wire.CHECKED, provider_wire.Checked(1, [check], 1)),
        wire.STATUS: (wire.STATE, status),
        wire.CLUSTER: (wire.MEMBERS, cluster),
        wire.WRITE: (wire.FAULT, wire.Fault("rejected", HOSTILE)),
        wire.DRAIN: (wire.FAULT, wire.Fault("unknown-instance", HOSTILE)),
    }

    def respond_with(kind: int, value: object) -> Responder:
        return lambda peer, frame_id, _: peer.send(kind, frame_id, value)

    def inspect(peer: Peer, frame_id: int, body: bytes) -> None:
        request = msgspec.msgpack.decode(body, type=wire.Inspect)
        peer.send(wire.PIECE, frame_id, msgspec.json.encode(inspected[request.what]))

    address: list[str] = []
    is_up = threading.Event()
    loop = asyncio.new_event_loop()
    is_stopped = asyncio.Event()

    async def serve() -> None:
        async with scripted() as node:
            node.responders |= {
                request: respond_with(*response) for request, response in responses.items()
            }
            node.responders[wire.INSPECT] = inspect
            address.append(str(node.address))
            is_up.set()
            await is_stopped.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    is_up.wait()
    yield address[0]
    loop.call_soon_threadsafe(is_stopped.set)
    thread.join()
    loop.close()


@pytest.mark.parametrize(
    "command",
    [
        "resolve web",
        "resolve web --one",
        "list services",
        "list checks web",
        "status",
        "status --details",
        "cluster status",
        "deregister web w1",
        "drain web w1",
    ],
)
def test_commands_escape_text_from_a_hostile_registry(
    cli: Cli, hostile_node: str, command: str
) -> None:
    for shown in (
        cli.show(*command.split(), server=hostile_node),
        cli.run(*command.split(), server=hostile_node),
    ):
        output = shown.out + shown.err
        assert "owned" in output
        assert control_characters(output) == []
        assert "health  passing" not in [line.strip() for line in output.splitlines()]


@pytest.mark.parametrize("length", [12, 24, 36])
def test_instance_ids_do_not_wrap_at_80_columns(
    monkeypatch: pytest.MonkeyPatch, length: int
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    instance_id, why = "0123456789ab" * (length // 12), "the check failed " * 8

    def write() -> None:
        output.print_table(("TIME", "INSTANCE", "REASON"), [("02:50:00", instance_id, why)])
        audited = f"service=orders id={instance_id}", why, why
        output.print_table(("DETAILS", "EVENT", "ERROR"), [audited])

    text = printed(write)

    assert text.count(instance_id) == 2
    assert max(map(len, text.splitlines())) <= 80
