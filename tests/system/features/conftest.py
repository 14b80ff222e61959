from tests.unit.server.registry.sites.conftest import network  # noqa: F401
