"""The requests for which a stop waits."""

from math import inf

import pytest

from waypost._client.lifecycle.lifecycle import unfinished
from waypost._client.lifecycle.messages import InFlight


@pytest.mark.parametrize(
    ("elapsed_s", "in_flight", "waits"),
    [
        pytest.param(20, InFlight(21), True, id="slow request"),
        pytest.param(20, InFlight(19), True, id="slow request from just after the signal"),
        pytest.param(20, InFlight(inf), True, id="unaccepted connection"),
        pytest.param(8, InFlight(0.1), False, id="request of a caller that ignores the drain"),
        pytest.param(6, InFlight(100, 100), True, id="old stream at first"),
        pytest.param(8, InFlight(100, 100), False, id="old stream later"),
        pytest.param(12, InFlight(13, 2), True, id="response that has just begun"),
        pytest.param(18, InFlight(19, 8), False, id="response that has become a stream"),
    ],
)
def test_stop_waits_longer_for_requests_than_for_streams(
    elapsed_s: float, in_flight: InFlight, waits: bool
) -> None:
    assert unfinished([in_flight], elapsed_s, 7) == waits
