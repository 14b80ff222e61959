"""Tests for the connection between the command and a machine."""

import io
import os
import sys
from typing import cast

import pytest

from waypost._cli.deploy import connection
from waypost._cli.deploy.machine import Machine
from waypost._cli.deploy.messages import Trial
from waypost.errors import Invalid


class _Machine:
    has_withdrawn = False

    def trial(self, name: str) -> Trial:
        if name == "unknown":
            raise Invalid("No such program.")
        return Trial("running")

    def withdraw(self) -> None:
        self.has_withdrawn = True


def test_machine_responds_and_withdraws_at_the_end_of_its_input() -> None:
    machine, responses = _Machine(), io.BytesIO()
    requests = io.BytesIO(b'["trial",["api"]]\n\n["trial",["unknown"]]\n')

    connection.serve(cast("Machine", machine), requests, responses)

    _, first, second = responses.getvalue().splitlines()
    assert (b'"running"' in first, b"No such program." in second) == (True, True)
    assert machine.has_withdrawn


def test_machine_withdraws_when_the_network_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "_SILENCE_S", 0.01)
    machine, (reading, writing) = _Machine(), os.pipe()

    with open(reading, "rb", 0) as requests, open(writing, "wb"):
        connection.serve(cast("Machine", machine), requests, io.BytesIO())

        assert machine.has_withdrawn


def test_missing_waypost_names_the_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "_SSH", (sys.executable, "-c", "print('Welcome')"))

    with pytest.raises(connection.Lost, match="m2: Cannot run 'waypost'"), connection.connect("m2"):
        pass
