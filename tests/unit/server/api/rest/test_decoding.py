"""Tests for the errors of request bodies, which name the field, the problem and the fix."""

import pytest

from tests.unit.server.api.rest.harness import RestHarness


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"steps": [5, 150]}, "The field 'steps[1]' is too large. Use at most 100."),
        ({"steps": []}, "The field 'steps' is empty. Give it a value."),
        ({"steps": [None]}, "The field 'steps[0]' is null. Use a number."),
        ({"max_slowdown": 1}, "The field 'max_slowdown' is too small. Use more than 1."),
        (
            {"stall_timeout_ms": 5},
            "The field 'stall_timeout_ms' is too small. Use at least 1000 milliseconds.",
        ),
        ({"warm_up_ms": 1.5}, "The field 'warm_up_ms' is a decimal number. Use an integer."),
        ({"version": 2}, "The field 'version' is an integer. Use a string."),
        ({"witnesses": ["w" * 999]}, "The field 'witnesses[0]' is too long. Use at most "),
    ],
)
async def test_invalid_value_gets_its_problem_and_fix(
    rest: RestHarness, fields: dict[str, object], message: str
) -> None:
    body = {"version": "2"} | fields

    problem = (await rest.request("PUT", "/api/v1/rollouts/web", 400, json=body)).json()

    assert problem["detail"].startswith(message)
    assert f"'{problem['field']}'" in message


async def test_body_must_be_an_object(rest: RestHarness) -> None:
    problem = (await rest.request("PUT", "/api/v1/rollouts/web", 400, json=[1])).json()

    assert problem["detail"] == "The request body is an array. Use an object."
