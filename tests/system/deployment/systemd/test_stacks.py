"""Ship a project of each common stack with its real tools and the files of its guide."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.gate import sample
from tests.support.systemd_machines import booted
from tests.system.deployment.systemd.stacks import compiled, django, node
from tests.system.deployment.systemd.stacks.site import Site, Stack

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with booted(tmp_path, ["m1"]) as (m1,):
        yield Site(m1, tmp_path / "mirror")


@pytest.mark.parametrize(
    "stack",
    sample(
        [*django.ROWS, *node.ROWS, *compiled.ROWS],
        django.ROWS,
        "It downloads and builds a whole project.",
    ),
    ids=lambda stack: stack.name,
)
def test_stack_is_released_twice_and_rolled_back(site: Site, stack: Stack) -> None:
    with site.serving_mirror() as mirror:
        stack.prepare(site)
        stack.edit(site, "first-release")
        downloads = mirror.err.count('" 200 ')
        site.run(f"{stack.deploy} {stack.first_options}")
        assert mirror.err.count('" 200 ') > downloads, "The first build has downloaded nothing."
    assert "first-release" in stack.call(site)
    stack.after_first(site)

    # The mirror is gone, so this build has only what the first one has downloaded.
    stack.edit(site, "second-release")
    site.run(f"{stack.deploy} --now")
    assert "second-release" in stack.call(site)

    site.run(f"{stack.deploy} --rollback")
    assert "first-release" in stack.call(site)
    stack.after_rollback(site)
