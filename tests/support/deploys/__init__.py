"""The guide, the service and the consumer for deploys on real platforms."""

import json
from pathlib import Path
from typing import NamedTuple

from tests.support.pages import Page

GUIDE = Page("deploy-versions.md")
PROGRAMS = Path(__file__).parent


class Call(NamedTuple):
    status: int
    """The status of the response, or 0 after an exception."""
    version: str
    """The version that responded, or the exception."""
    uptime_s: float
    """The time for which the responding instance had been running."""


def parse_calls(log: str) -> list[Call]:
    """Return the calls in the output of ``shopper.py``, whose last line may be incomplete."""
    return [Call(*json.loads(line)) for line in log.split("\n")[:-1] if line.startswith("[")]


def failures(calls: list[Call]) -> list[Call]:
    return [call for call in calls if call.status != 200]
