"""Tests for the program that ``exec`` and ``logs`` select, its unit and the owners of its lines."""

import io
import json
import re
import shutil
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import job, service, timer, worker
from waypost._apps.deploy import systemd_host
from waypost._apps.deploy.connection import Connection, Lost
from waypost._apps.deploy.operate import log_reader
from waypost._apps.deploy.operate.channel import (
    Channel,
    Heartbeat,
    LogLine,
    LogLines,
    LogQuery,
    Output,
)
from waypost._apps.deploy.operate.inventory import (
    DeployedProgram,
    Selection,
    not_found,
    programs_on,
)
from waypost._apps.deploy.operate.log_reader import LineFilter, entries_in
from waypost._apps.deploy.operate.one_off_unit import start_command
from waypost._apps.deploy.operate.prefilter import prefilter
from waypost._cli.machine_options import chosen_programs
from waypost.errors import Invalid, Rejected

PRODUCTION = DeployedProgram("shop", "", "api")
STAGING = DeployedProgram("shop.staging", "staging", "api")
BLOG = DeployedProgram("blog", "blog", "web")
BLOG_STAGING = DeployedProgram("blog.staging", "blog-staging", "web")


@pytest.mark.parametrize(
    ("title", "namespace", "selected"),
    [
        ("api", None, PRODUCTION),
        ("api", "/", PRODUCTION),
        ("", None, PRODUCTION),
        ("staging/api", None, STAGING),
        ("api", "staging", STAGING),
        ("", "staging", STAGING),
    ],
)
def test_name_selects_one_namespace(
    title: str, namespace: str | None, selected: DeployedProgram
) -> None:
    selection = chosen_programs(title, namespace)

    assert list(filter(selection.includes, [STAGING, PRODUCTION])) == [selected]


@pytest.mark.parametrize(
    ("title", "namespace", "selected"),
    [
        ("blog/web", None, BLOG),
        ("web", "blog", BLOG),
        ("web", "staging", BLOG_STAGING),
        ("web", "blog-staging", BLOG_STAGING),
        ("blog-staging/web", "staging", BLOG_STAGING),
        ("staging/web", None, None),
    ],
)
def test_environment_selects_the_counterpart_of_a_namespace(
    title: str, namespace: str | None, selected: DeployedProgram | None
) -> None:
    assert chosen_programs(title, namespace).only_one_of([BLOG, BLOG_STAGING]) == selected


def test_command_does_not_choose_between_applications() -> None:
    other = DeployedProgram("blog.staging", "blog-staging", "api")

    with pytest.raises(Invalid, match="Write blog-staging/api or staging/api"):
        chosen_programs("api", "staging").only_one_of([STAGING, other])


def test_default_namespace_of_the_shell_selects_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST_NAMESPACE", "staging")

    with pytest.raises(Invalid, match="only --namespace selects an environment"):
        chosen_programs("api", None)
    assert chosen_programs("api", "/").includes(PRODUCTION)
    assert chosen_programs("staging/api", None).includes(STAGING)


def test_empty_namespace_does_not_select_production() -> None:
    with pytest.raises(click.UsageError, match="is empty"):
        chosen_programs("api", "")


def test_two_namespaces_are_refused() -> None:
    with pytest.raises(Invalid):
        chosen_programs("staging/api", "/")


def test_unknown_name_lists_the_choices() -> None:
    error = not_found(Selection("", "api"), [STAGING], ["m1"])

    assert error.message.startswith("No program api is deployed on m1. Choose from staging/api")


def one_off_command(fleet: Fleet) -> list[str]:
    [program] = programs_on(fleet.m1.root)
    return start_command(fleet.m1.root, program, "shop-api@exec-1.service", "/run/socket")


@pytest.mark.parametrize("table", [service("api"), worker("api"), timer("api"), job("api")])
def test_command_gets_the_sandbox_of_the_accepted_version(fleet: Fleet, table: str) -> None:
    fleet.install("r1", table)

    command = one_off_command(fleet)

    assert {
        "--property=User=shop-api",
        "--property=PartOf=shop-api.target",
        "--property=ProtectSystem=strict",
        "--property=Environment=WAYPOST=@/run/credentials/shop-api@exec-1.service/waypost",
    } <= set(command)
    assert [word for word in command if "Restart=" in word] == ["--property=Restart=no"]
    assert command[-2:] == ["api", "--one-off"]


@pytest.mark.parametrize("table", [service("api"), job("api")])
def test_command_runs_in_the_environment_of_its_program(fleet: Fleet, table: str) -> None:
    folder = fleet.release("r1", f'namespace = "shop"\n{table}')
    (folder / ".env.staging").touch()
    assert fleet.deploy("r1", namespace="staging")

    assert " --namespace staging " in " ".join(one_off_command(fleet))


def test_command_needs_the_release_folder(fleet: Fleet) -> None:
    fleet.install("r1", job("api"))
    shutil.rmtree(fleet.folder / "srv/r1")

    with pytest.raises(Rejected, match="which is gone"):
        one_off_command(fleet)


def lines_of(fleet: Fleet, *entries: dict[str, object], pattern: str = "") -> list[LogLine]:
    query = LogQuery(Selection("", "api"), pattern=pattern)
    complete = [{"__REALTIME_TIMESTAMP": "1", "MESSAGE": "text", **entry} for entry in entries]
    return list(LineFilter(fleet.m1.root, query).lines_in(complete))


def test_removed_program_keeps_its_log(fleet: Fleet) -> None:
    fleet.install("r1", worker("api") + worker("mail"))
    fleet.install("r2", worker("mail"))

    [line] = lines_of(fleet, {"_SYSTEMD_UNIT": "shop-api@r1-ab12-2.service"})

    assert (line.program, line.version, line.replica) == ("api", "r1-ab12", "2")


def test_only_systemd_can_speak_about_another_unit(fleet: Fleet) -> None:
    fleet.install("r1", worker("api") + worker("mail"))
    claims = {"UNIT": "shop-api@r1-1.service", "SYSLOG_IDENTIFIER": "shop-api"}

    forged = lines_of(fleet, {**claims, "_PID": "70", "_SYSTEMD_UNIT": "shop-mail@r1-1.service"})
    [genuine] = lines_of(fleet, {**claims, "_PID": "1", "_SYSTEMD_UNIT": "init.scope"})

    assert forged == []
    assert genuine.is_from_systemd


def test_only_journald_can_report_dropped_lines(fleet: Fleet) -> None:
    fleet.install("r1", worker("api") + worker("mail"))
    text = "Suppressed 62501 messages from shop-api@r1-1.service"
    forged: dict[str, object] = {"_TRANSPORT": "stdout", "_SYSTEMD_UNIT": "shop-mail@r1-1.service"}

    [line] = lines_of(
        fleet, {"MESSAGE": text, **forged}, {"MESSAGE": text, "_TRANSPORT": "driver"}, pattern="Err"
    )

    assert (line.text, line.version, line.is_from_systemd) == (text, "r1", True)


def test_pattern_finds_a_line_with_control_characters(fleet: Fleet) -> None:
    fleet.install("r1", worker("api"))
    plain: dict[str, object] = {"_SYSTEMD_UNIT": "shop-api@r1-1.service"}

    [line] = lines_of(fleet, plain, {**plain, "MESSAGE": list(b"\x1b[31mError")}, pattern="Err")

    assert line.text == "\x1b[31mError"


def test_huge_entry_hides_no_other() -> None:
    texts = b"before", b"x" * 3 * 2**20, b"after"
    output = b"".join(b'{"MESSAGE": "%b"}\n' % text for text in texts)

    entries = [entry for batch in entries_in(io.BytesIO(output + b'{"MESS')) for entry in batch]

    assert [entry["MESSAGE"][:10] for entry in entries] == ["before", "after"]


def test_entries_that_span_reads_arrive_whole() -> None:
    texts = ["é" * length for length in (1, 40_000, 3, 300_000, *range(500))]
    output = "".join(f'{{"MESSAGE": "{text}"}}\n' for text in texts).encode()

    batches = list(entries_in(io.BytesIO(output)))

    assert [entry["MESSAGE"] for batch in batches for entry in batch] == texts
    assert len(batches) < 20


JOURNALCTL_WITHOUT_PATTERNS = """#!/bin/sh
case "$*" in
*--grep*) echo Compiled without pattern matching support >&2; exit 1 ;;
*--reverse*) exec /bin/cat "$0.reversed" ;;
esac
"""


def test_last_matches_are_found_if_journalctl_cannot_search(
    fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet.install("r1", worker("api"))
    texts = [f"{'Error' if number % 2 else 'OK'} {number}" for number in range(5_000)]
    entry = {"__REALTIME_TIMESTAMP": "1", "_SYSTEMD_UNIT": "shop-api@r1-1.service"}
    entries = [json.dumps(entry | {"MESSAGE": text}) + "\n" for text in reversed(texts)]
    (tmp_path / "journalctl.reversed").write_text("".join(entries))
    (tmp_path / "journalctl").write_text(JOURNALCTL_WITHOUT_PATTERNS)
    (tmp_path / "journalctl").chmod(0o755)
    monkeypatch.setitem(systemd_host.ENVIRONMENT, "PATH", str(tmp_path))
    query = LogQuery(Selection("", "api"), lines=1_000, pattern="Error")
    monkeypatch.setattr(
        log_reader, "LineFilter", Mock(return_value=LineFilter(fleet.m1.root, query))
    )
    channel = Mock()

    log_reader._send_lines(channel, query, ExitStack())  # pyright: ignore[reportPrivateUsage]

    *batches, _caught_up = (call.args[0] for call in channel.send.call_args_list)
    assert [line.text for batch in batches for line in batch.lines] == texts[1::2][-1_000:]


def passes_prefilter(pattern: str, message: bytes) -> bool:
    expression = prefilter(pattern)
    return expression is None or re.search(expression.encode(), message) is not None


@pytest.mark.parametrize(
    ("pattern", "found", "ruled_out"),
    [
        ("Traceback", "a Traceback", "traceback"),
        ("Error|Exception", "an Exception", "Exit"),
        ("^(GET|POST) /", "POST /", "PUT /"),
        (r"status=5\d\d", "status=503", "status=200"),
        (r"a\.b", "a.b", "a-b"),
        ("(?:timeout)+", "timeout", "time"),
        ("(?i)kiss", "\u212a\u0130\u017fS", "kick"),
        ("(?i)échec", "ÉCHEC", "succès"),
        ("(?i)错误", "有错误", "正确"),
        ("(?x) a b  # comment", "ab", "a b"),
    ],
)
def test_prefilter_rules_out_lines(pattern: str, found: str, ruled_out: str) -> None:
    assert re.search(pattern, found)
    assert passes_prefilter(pattern, found.encode())
    assert not passes_prefilter(pattern, ruled_out.encode())


ATOMS = "a", "K", "s", "é", "É", "错", "\ufffd", ".", r"\.", r"\w", "[^a]", r"\b", "$", ""
FORMS = "{}{}", "{}|{}", "({})?{}", "({})+{}", "(?:{})*?{}", "(?i:{}){}", "(?-i:{}){}", "(?!{}){}"
patterns = st.recursive(
    st.sampled_from(ATOMS),
    lambda inner: st.builds(str.format, st.sampled_from(FORMS), inner, inner),
    max_leaves=6,
)
PIECES = [*(each.encode() for each in "aAkK\u212asS\u017féÉ错. "), b"\xff", b"\xc3"]
MESSAGES = [b"", *PIECES, *(first + second for first in PIECES for second in PIECES)]


@given(st.sampled_from(["", "(?i)", "(?ai)"]), patterns)
def test_prefilter_keeps_every_match(flags: str, pattern: str) -> None:
    for message in MESSAGES:
        if re.search(flags + pattern, message.decode(errors="replace")):
            assert passes_prefilter(flags + pattern, message)


def test_impossible_time_is_an_error_of_its_machine() -> None:
    wire = io.BytesIO()
    Channel(Connection(wire, wire)).send(
        LogLines([LogLine(2**62, "api", "r1", "1", is_from_systemd=False, text="")])
    )
    wire.seek(0)

    with pytest.raises(Rejected, match="m2: A message is invalid"):
        Channel(Connection(wire, wire, "m2")).receive()


def test_cut_message_is_a_lost_connection() -> None:
    wire = io.BytesIO()
    for message in Heartbeat(), Output(b"\0\xff"), Output(b"more"):
        Channel(Connection(wire, wire)).send(message)
    channel = Channel(Connection(io.BytesIO(wire.getvalue()[:-1]), wire))

    assert channel.receive() == Output(b"\0\xff")
    with pytest.raises(Lost):
        channel.receive()
