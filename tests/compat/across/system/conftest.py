from tests.support.clients.secured_registry import registry  # noqa: F401
