"""Read the JSON Web Key Set (JWKS) of a trust rule from its file, its URL or its issuer.

The functions block, and run in a thread. An issuer may be hostile, so its responses are bounded.
The rule's bearer token is sent only to the configured URL and to the ``jwks_uri`` that the issuer
names, which has another host on Kubernetes. A redirect cannot leave the origin of either.
"""

import json
import ssl
import time
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import Any, Final
from urllib.request import getproxies_environment

import httpx2

from waypost._net.tls import clean_copy
from waypost._protocol.access.trust_rule_validation import is_safe_url
from waypost._protocol.access.trust_rules import TrustRule
from waypost._user_files import read_user_file

FETCH_S: Final = 3.0
"""The timeout for each step of a request to the issuer. Clients do not wait much longer."""
DOCUMENT_BYTES_MAX: Final = 256 << 10
"""The maximum size of an issuer's response, which is enough for hundreds of keys."""
_REDIRECTS_MAX: Final = 3
"""The number of redirects that a request follows. An issuer that has moved a path needs one."""


def read_key_set(rule: TrustRule) -> list[Any]:
    """Return the entries of a rule's key set, or raise any exception that describes the failure."""
    if rule.jwks_file:
        document = _parsed(read_user_file(rule.jwks_file))
    else:
        context = _tls_context(rule)
        headers = _headers(rule)
        document = _get(rule.jwks_url or _discover(rule, context, headers), context, headers)

    match document:
        case {"keys": list()}:
            return list(document["keys"])
        case _:
            raise ValueError(f"{rule.jwks_file or 'the document'} is not a JSON Web Key Set")


def _parsed(content: str | bytes) -> Any:
    """Return a JSON document, or None if it is invalid. The error would quote the content."""
    try:
        return json.loads(content)
    except ValueError:
        return None


def _tls_context(rule: TrustRule) -> ssl.SSLContext:
    try:
        with clean_copy(rule.ca_file) as authorities:
            context = ssl.create_default_context(cafile=authorities)
    except OSError as error:  # The error does not name the file.
        raise ValueError(f"{rule.ca_file} cannot be loaded: {error.strerror}") from None
    # Python 3.13 would reject the CA of an older Kubernetes cluster, which lacks X.509 extensions.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _headers(rule: TrustRule) -> dict[str, str]:
    token = read_user_file(rule.token_file).strip() if rule.token_file else ""
    if not (token.isascii() and token.isprintable()):  # The HTTP library's error would quote it.
        raise ValueError(f"{rule.token_file} does not contain a bearer token")
    headers = {"Accept-Encoding": "identity"}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    return headers


def _discover(rule: TrustRule, context: ssl.SSLContext, headers: dict[str, str]) -> str:
    """Return the URL of the key set from the issuer's OIDC discovery document."""
    match _get(f"{rule.issuer.rstrip('/')}/.well-known/openid-configuration", context, headers):
        case {"issuer": str(issuer), "jwks_uri": str(url)}:
            if issuer != rule.issuer:
                raise ValueError(f"the issuer calls itself {issuer!r}, not {rule.issuer!r}")
            is_downgrade = issuer.startswith("https") and not url.startswith("https:")
            if not is_safe_url(url) or is_downgrade:
                raise ValueError("the jwks_uri is not an https:// URL")
            return url
        case _:
            raise ValueError("the issuer has no OIDC discovery document")


def _get(text: str, context: ssl.SSLContext, headers: dict[str, str]) -> Any:
    url = httpx2.URL(text)
    proxy = proxy_for(url)
    try:
        http = httpx2.Client(
            verify=context, headers=headers, timeout=FETCH_S, proxy=proxy, trust_env=False
        )
    except (ValueError, ImportError, httpx2.InvalidURL):  # The error could quote a password.
        raise ValueError("$HTTPS_PROXY is not an http:// or https:// URL") from None

    with http:
        try:
            return _parsed(_follow_redirects(http, url))
        except httpx2.TransportError as error:
            route = " through $HTTPS_PROXY" if proxy else ""
            raise ConnectionError(f"cannot reach {url.host}{route}: {error}") from None


def _follow_redirects(http: httpx2.Client, url: httpx2.URL) -> bytes:
    body = bytearray()
    deadline = time.monotonic() + 2 * FETCH_S
    for _ in range(1 + _REDIRECTS_MAX):
        with http.stream("GET", url) as response:
            if response.next_request is not None:
                moved = response.next_request.url
                if (moved.scheme, moved.netloc) != (url.scheme, url.netloc):
                    raise ValueError(f"{url} redirects to another origin, {moved}")
                url = moved
                continue

            response.raise_for_status()
            for chunk in response.iter_raw():
                body += chunk
                if len(body) > DOCUMENT_BYTES_MAX or time.monotonic() > deadline:
                    raise ValueError(f"the response from {url} is too large or too slow")
            return bytes(body)
    raise ValueError(f"{url} redirects too often")


def proxy_for(url: httpx2.URL) -> str | None:
    """Return the proxy that ``$HTTPS_PROXY`` and ``$NO_PROXY`` select for a URL, if any.

    The HTTP library's own support would let a proxy alter the keys from an http:// URL on loopback.
    It also ignores the networks in ``$NO_PROXY``, by which clusters exempt their API server.
    """
    proxies = getproxies_environment()
    exempt = proxies.get("no", "").lower().replace(",", " ").split()
    if url.scheme != "https" or any(_is_exempt(url, entry) for entry in exempt):
        return None
    proxy = proxies.get("https")
    return f"http://{proxy}" if proxy and "://" not in proxy else proxy


def _is_exempt(url: httpx2.URL, entry: str) -> bool:
    with suppress(ValueError):
        return ip_address(url.host) in ip_network(entry, strict=False)
    domain = entry.removesuffix(f":{url.port or 443}").lstrip("*.")
    return entry == "*" or f".{url.host}".endswith(f".{domain}")
