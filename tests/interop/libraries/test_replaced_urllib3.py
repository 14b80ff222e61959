"""urllib3-future 2.26.900 replaces the files of urllib3 when Python starts (see its README)."""

import pytest

from tests.support.calling_programs import run_caller
from tests.support.downloads import from_pypi

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

PROGRAM = """
import os, site, waypost
site.addsitedir(os.environ["PACKAGES"])
waypost.instrument()
import requests, urllib3
assert urllib3.__version__ == os.environ["VERSION"]
session = requests.Session()
session.mount("http://", waypost.requests.Adapter(waypost.Balancer(attempt_timeout=30)))
assert session.get("http://orders/").ok
"""


@pytest.mark.timeout(600)  # The test may have to install its packages.
async def test_fork_gets_a_warning_whose_fix_works() -> None:
    packages = from_pypi("urllib3==2.8.1", "urllib3-future==2.26.900")
    options = {"packages": packages, "PACKAGES": str(packages)}
    by_name = 'assert requests.get("http://orders.waypost/").ok'

    assert "set URLLIB3_NO_OVERRIDE=1" in await run_caller(PROGRAM, VERSION="2.26.900", **options)
    assert not await run_caller(
        PROGRAM, by_name, VERSION="2.8.1", URLLIB3_NO_OVERRIDE="1", **options
    )
