"""Only real spelling mistakes in environment variables get a warning."""

import re

from tests.support.paths import ROOT
from waypost._client.variables import misspelled

FROM_KUBERNETES = "WAYPOST_PORT", "WAYPOST_SERVICE_HOST", "WAYPOST_REDIS_PORT"


def test_documented_and_injected_variables_are_not_misspelled() -> None:
    reference = (ROOT / "docs/reference/configuration.md").read_text(encoding="utf-8")
    names = [*re.findall(r"WAYPOST_\w+", reference), *FROM_KUBERNETES, "WAYPOST_NAMESAPCE"]

    assert misspelled(names) == {"WAYPOST_NAMESAPCE": "WAYPOST_NAMESPACE"}
