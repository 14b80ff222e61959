from tests.support.sites import network  # noqa: F401
