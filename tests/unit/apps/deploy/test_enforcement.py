"""Tests for the wait for a change of mutual TLS, and for the description of its state."""

import time
from typing import Any

import pytest

from waypost._apps.deploy import enforcement
from waypost._base.protocol.access.mutual_tls import Protection, ProtectionRequest, SeenCaller
from waypost.errors import Unavailable

SERVER = "127.0.0.1:1"


def _state(**changes: Any) -> Protection:
    """Return the state of a service whose two instances have confirmed the enforcement."""
    fields: dict[str, Any] = {
        "service": "api",
        "setting": "enforced",
        "is_enforced": True,
        "protected": 2,
        "unprotected": 0,
        "unconfirmed": [],
        "outdated": [],
        "unreported": [],
        "is_expected": False,
        "bypasses": [],
        "callers": [],
    }
    return Protection(**fields | changes)


CONFIRMED = _state()
UNCONFIRMED = _state(is_enforced=False, unconfirmed=["a", "b"])
OPTIONAL = _state(is_enforced=False, setting="optional")

Responses = dict[str, list[Protection | None]]


@pytest.fixture
def responses(monkeypatch: pytest.MonkeyPatch) -> Responses:
    """Return the next responses for each service. None is an outage, and the last one repeats."""
    responses: Responses = {}

    async def respond(server: str, request: ProtectionRequest) -> Protection:
        assert (server, request) == (SERVER, ProtectionRequest(request.service))
        remaining = responses[request.service]
        state = remaining.pop(0) if len(remaining) > 1 else remaining[0]
        if state is None:
            raise Unavailable("No leader.")
        return state

    monkeypatch.setattr(enforcement, "request_protection", respond)
    return responses


@pytest.mark.virtual_time
async def test_wait_ends_with_the_last_confirmation(responses: Responses) -> None:
    responses["api"] = [None, UNCONFIRMED, CONFIRMED]
    responses["db"] = [CONFIRMED, UNCONFIRMED]
    began_s = time.monotonic()

    states = await enforcement.confirmed(SERVER, ["api", "db"], 10)

    assert states == {"api": CONFIRMED, "db": CONFIRMED}
    assert time.monotonic() - began_s == pytest.approx(0.5, abs=0.1)


@pytest.mark.virtual_time
async def test_timeout_returns_the_latest_states(responses: Responses) -> None:
    responses["api"] = [UNCONFIRMED, None]
    responses["db"] = [None]
    began_s = time.monotonic()

    states = await enforcement.confirmed(SERVER, ["api", "db"], 3)

    assert states == {"api": UNCONFIRMED}
    assert time.monotonic() - began_s == pytest.approx(3, abs=0.1)


def test_confirmed_enforcement_prints_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    assert enforcement.report_confirmation("api", CONFIRMED)
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        (None, "has not reported whether api is enforced. Run 'waypost mtls /api'"),
        (UNCONFIRMED, "may admit anyone: a, b. The setting stays."),
        (OPTIONAL, "Another change has ended the enforcement of api."),
    ],
)
def test_missing_confirmation_prints_its_reason(
    state: Protection | None, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert enforcement.report_confirmation("api", state) is False

    [line] = capsys.readouterr().err.splitlines()
    assert reason in line


@pytest.mark.parametrize(
    ("state", "summary"),
    [
        (CONFIRMED, "enforced. Instances with --mtls: 2 of 2."),
        (_state(protected=0), "enforced. No instance is registered under this name."),
        (_state(unprotected=1), "enforced. Instances with --mtls: 2 of 3."),
        (UNCONFIRMED, "set to enforced, but not confirmed. Instances with --mtls: 2 of 2."),
        (OPTIONAL, "not enforced, so anyone can call it. Instances with --mtls: 2 of 2."),
    ],
)
def test_first_line_has_the_mode_and_the_counts(state: Protection, summary: str) -> None:
    assert enforcement.protection_lines(state)[0] == summary


def test_first_line_names_the_ports_of_a_bypass() -> None:
    [line] = enforcement.protection_lines(_state(bypasses=[80, 81]))

    assert line.startswith("enforced, with a bypass. Instances with --mtls: 2 of 2. The program")
    assert "listens on port 80, 81, where" in line


@pytest.mark.parametrize(
    ("state", "detail"),
    [
        (UNCONFIRMED, "have not confirmed, and may admit anyone: a, b."),
        (_state(setting="optional", unconfirmed=["a"]), "and may refuse callers: a."),
        (_state(outdated=["a"]), "an outdated list of callers: a."),
        (_state(outdated=list("abcdefghij")), ": a, b, c, d, e, f, g, h, i, j."),
        (_state(outdated=list("abcdefghijk")), ": a, b, c, d, e, f, g, h, i, j and others."),
        (_state(unreported=["a"]), "have not reported their callers: a."),
        (_state(setting="optional", is_expected=True), "Run 'waypost apply' with that file."),
        (_state(callers=None), "The token may not see callers"),
        (_state(callers=[SeenCaller("web", "verified", 0)]), "web, verified, just now"),
    ],
)
def test_each_fault_and_caller_has_a_line(state: Protection, detail: str) -> None:
    _, line = enforcement.protection_lines(state)

    assert detail in line


@pytest.mark.parametrize("state", [CONFIRMED, OPTIONAL, _state(is_expected=True)])
def test_state_without_faults_has_one_line(state: Protection) -> None:
    assert len(enforcement.protection_lines(state)) == 1
