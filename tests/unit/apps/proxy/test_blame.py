"""A failure counts against an instance only if the caller has not caused it."""

import pytest

from waypost._apps.proxy.blame import Ending, cause_of

STOPPED_UPLOAD = Ending("instance", False, "waits_for_caller", upload_idle_s=0.3)


@pytest.mark.parametrize(
    ("ending", "cause"),
    [
        (Ending("instance", False), "instance"),
        (Ending("instance", False, "waits_for_instance", upload_idle_s=9), "instance"),
        (Ending("instance", False, "waits_for_caller", upload_idle_s=9), "caller"),
        (STOPPED_UPLOAD, "instance"),
        (Ending("instance", False, is_half_closed=True), "caller"),
        (Ending("instance", True, may_pause=True), "instance"),
        (Ending("instance", True, had_slow_caller=True), "caller"),
        (Ending("instance", True, had_slow_caller=True, is_malformed=True), "instance"),
        (Ending("instance", True, is_half_closed=True), "caller"),
        (Ending("caller", False), "wait"),
        (Ending("caller", False, "waits_for_instance"), "wait"),
        (Ending("caller", False, "waits_for_caller"), "caller"),
        (Ending("caller", True), "wait"),
        (Ending("caller", True, "waits_for_instance"), "caller"),
        (Ending("caller", True, had_slow_caller=True), "caller"),
        (Ending("caller", True, may_pause=True), "caller"),
        (Ending("caller", False, has_expired=True), "instance"),
        (Ending("instance", False, "waits_for_caller", has_expired=True), "caller"),
        (Ending("caller", True, has_expired=True), "deadline"),
        (Ending("instance", True, has_expired=True, has_message=True), "caller"),
    ],
)
def test_cause_follows_from_the_facts(ending: Ending, cause: str) -> None:
    assert cause_of(ending) == cause


def test_upload_that_idles_for_half_of_a_short_timeout_is_the_cause() -> None:
    assert cause_of(STOPPED_UPLOAD, limit_s=0.5) == "caller"
