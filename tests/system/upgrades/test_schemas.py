"""The encoded types of this build stay compatible with those of the real releases."""

import json
from functools import cache

import pytest

from tests.support import releases, schemas
from tests.support.processes import run_process

later_releases = pytest.mark.parametrize("release", releases.CLIENTS, ids=releases.short)


@cache
def schemas_of(release: str) -> schemas.Schema:
    result = run_process([releases.python(release), "-P", schemas.__file__])
    assert result.code == 0, result.err
    described: schemas.Schema = json.loads(result.out)
    return described


@pytest.fixture(scope="module")
def current() -> schemas.Schema:
    return schemas.describe()


@later_releases
def test_new_stored_types_declare_a_cluster_version(release: str, current: schemas.Schema) -> None:
    differences = schemas.stored_differences(schemas_of(release), current)

    assert differences == [], "See src/waypost/_base/protocol/versioned.py."


@later_releases
def test_released_clients_can_decode_every_response(release: str, current: schemas.Schema) -> None:
    differences = schemas.message_differences(schemas_of(release), current, "responses")

    assert differences == [], "Keep each field and its type, and add a new field instead."


@later_releases
def test_requests_of_released_clients_can_be_decoded(release: str, current: schemas.Schema) -> None:
    differences = schemas.message_differences(schemas_of(release), current, "requests")

    assert differences == [], "Keep each field and its values, and give a new field a default."


def test_comparison_finds_why_the_first_two_releases_cannot_be_mixed() -> None:
    first, second = map(schemas_of, releases.RELEASES[:2])

    stored = schemas.stored_differences(first, second)
    responses = schemas.message_differences(first, second, "responses")

    assert {
        "LogBatch.parts can now be the struct with the tag 75, without a new cluster version",
        "Check.keeps_origin is new, without a new cluster version",
        "RolloutPlan.hold_ms can now be None, without a new cluster version",
    } <= set(stored)
    assert {
        "RolloutStatus.hold_ms can now be None",
        "ProgramHealth.state can now be 'overdue'",
    } <= set(responses)
