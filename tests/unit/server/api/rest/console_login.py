"""Log in as the console does, with a cookie."""

from tests.support.nodes import LocalServer

SESSION = "/api/v1/session"
CONSOLE = {"X-Waypost-Console": "1"}


async def attempt(server: LocalServer, token: str, status: int, headers: dict[str, str]) -> str:
    """Try to log in, and return the cookie that is set."""
    options = {"json": {"token": token}, "headers": headers}
    response = await server.request(SESSION, status, method="POST", **options)
    server.client.cookies.clear()
    return response.headers.get("set-cookie", "").partition(";")[0]


async def log_in(server: LocalServer, token: str) -> dict[str, str]:
    """Log in, and return the headers that the console sends afterward."""
    return CONSOLE | {"Cookie": f'a="b, c; {await attempt(server, token, 200, CONSOLE)}; d'}
