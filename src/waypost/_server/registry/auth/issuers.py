"""Verify JWTs with the keys of a trust rule's issuer.

Keys come only from the rule's JWKS file or from its issuer's OIDC discovery document. Headers of a
JWT that name or contain a key, such as ``jku`` and ``jwk``, are ignored.
"""

import asyncio
import json
import logging
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import httpx2
import jwt

from waypost._protocol.trust_rules import TrustRule, is_safe_url
from waypost.errors import Unauthenticated, Unavailable

log = logging.getLogger("waypost.server")

ALGORITHMS: Final = (
    *("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    *("ES256", "ES384", "ES512", "EdDSA"),
)
"""The accepted algorithms. All are asymmetric, because an issuer's keys are public."""
REFRESH_NS: Final = 300 * 10**9
"""The age at which keys are fetched again, so that a withdrawn key stops working."""
RETRY_NS: Final = 5 * 10**9
"""The minimum time between fetches, so that forged JWTs cannot flood the issuer."""
STALE_NS: Final = 6 * 3600 * 10**9
"""How long keys are used while the issuer is down, which leaves time to repair it."""
_SKEW_S: Final = 10
"""The tolerated difference between the clocks of the issuer and this node."""
_FETCH_S: Final = 3.0
"""The timeout for each step of a request to the issuer. Clients do not wait much longer."""
_WAIT_S: Final = 1.0
"""How long a login that has usable keys waits for newer ones. A slow issuer must not fail it."""
_DOCUMENT_BYTES_MAX: Final = 256 << 10
"""The maximum size of an issuer's response, which is enough for hundreds of keys."""
_KEYS_MAX: Final = 32
"""The maximum number of keys that are tried for one JWT, which bounds the work for a forged one."""


def unverified_claims(text: str) -> dict[str, Any]:
    """Return the claims of a JWT, for selecting its rules. Raise ``Unauthenticated`` if invalid."""
    try:
        return jwt.decode(text, options={"verify_signature": False})
    except (jwt.PyJWTError, ValueError, RecursionError):
        raise Unauthenticated("The JWT is malformed. Check the path of its file.") from None


class Issuer:
    """The cached keys of one trust rule."""

    def __init__(self, rule: TrustRule, clock: Callable[[], int]) -> None:
        self._rule = rule
        self._clock = clock
        self._keys: list[jwt.PyJWK] = []
        self._fetched_ns = clock() - STALE_NS
        self._attempted_ns = clock() - RETRY_NS
        self._fetching: asyncio.Task[None] | None = None

    async def verify(self, text: str) -> None:
        """Check the signature, algorithm, issuer, audience and validity period of a JWT.

        Raises:
            Unauthenticated: A check failed.
            Unavailable: This node has no recent keys of the issuer.
        """
        if self._clock() - self._fetched_ns >= REFRESH_NS:
            await self._refresh()
        if self._has_keys and self._is_signed(text):
            return
        await self._refresh()  # The issuer may have a new key.
        if not self._has_keys:
            raise Unavailable(
                f"The keys of the trust rule {self._rule.name!r} cannot be loaded. See the node's "
                "log for the cause."
            )
        if not self._is_signed(text):
            raise Unauthenticated(
                "The JWT is not signed with a key of its issuer. Request a new JWT from the issuer."
            )

    @property
    def _has_keys(self) -> bool:
        return self._clock() - self._fetched_ns < STALE_NS

    def _is_signed(self, text: str) -> bool:
        """Return True if a key signed the JWT. Raise ``Unauthenticated`` if a claim is invalid."""
        try:
            key_id = jwt.get_unverified_header(text).get("kid")
            keys = [key for key in self._keys if key_id is None or key.key_id in (key_id, None)]
            for key in keys[:_KEYS_MAX]:
                with suppress(jwt.InvalidSignatureError, jwt.InvalidAlgorithmError):
                    jwt.decode(
                        text,
                        key.key,
                        algorithms=[key.algorithm_name],
                        issuer=self._rule.issuer,
                        audience=self._rule.audience,
                        leeway=_SKEW_S,
                        options={"require": ["exp", "iss", "aud", "sub"]},
                    )
                    return True
        except (jwt.PyJWTError, TypeError, ValueError, OverflowError) as error:
            raise Unauthenticated(
                f"The JWT is invalid ({str(error)[:100]}). Use a current JWT that has an expiry "
                "and the audience of the trust rule."
            ) from None
        return False

    async def _refresh(self) -> None:
        if self._fetching is None and self._clock() - self._attempted_ns >= RETRY_NS:
            self._fetching = asyncio.create_task(self._fetch())
        if self._fetching is not None:
            await asyncio.wait([self._fetching], timeout=_WAIT_S if self._has_keys else _FETCH_S)

    async def _fetch(self) -> None:
        try:
            self._keys = await asyncio.to_thread(_load_keys, self._rule)
            self._fetched_ns = self._clock()
        except Exception as error:  # noqa: BLE001 - the issuer's documents can have any shape
            # The repr of a decoding error would contain the whole file.
            why = f"{type(error).__name__}: {error}"
            log.warning("Cannot load the keys of the trust rule %r: %s", self._rule.name, why)
        finally:
            self._fetching, self._attempted_ns = None, self._clock()


def _load_keys(rule: TrustRule) -> list[jwt.PyJWK]:
    if rule.jwks_file:
        with Path(rule.jwks_file).open("rb") as file:
            document = json.loads(file.read(_DOCUMENT_BYTES_MAX))
    else:
        document = _discover(rule)
    keys: list[jwt.PyJWK] = []
    for entry in document["keys"]:
        with suppress(jwt.PyJWTError):  # RFC 7517 says to ignore unsupported keys.
            key = jwt.PyJWK(entry)
            if key.algorithm_name in ALGORITHMS and key.public_key_use in (None, "sig"):
                keys.append(key)
    return keys


def _discover(rule: TrustRule) -> Any:
    context = ssl.create_default_context(cafile=rule.ca_file or None)
    token = rule.token_file and Path(rule.token_file).read_text().strip()
    if not (token.isascii() and token.isprintable()):  # The HTTP library's error would quote it.
        raise ValueError(f"{rule.token_file} does not contain a bearer token")
    headers = {"Accept-Encoding": "identity"}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    with httpx2.Client(verify=context, headers=headers, timeout=_FETCH_S, trust_env=False) as http:
        discovery = _get(http, f"{rule.issuer.rstrip('/')}/.well-known/openid-configuration")
        if discovery["issuer"] != rule.issuer:
            raise ValueError("the discovery document belongs to another issuer")
        url = discovery["jwks_uri"]
        if not is_safe_url(url) or (rule.issuer.startswith("https") and url[:6] != "https:"):
            raise ValueError("the jwks_uri is not an https:// URL")
        return _get(http, url)


def _get(http: httpx2.Client, url: str) -> Any:
    body, deadline = b"", time.monotonic() + 2 * _FETCH_S
    with http.stream("GET", url) as response:
        response.raise_for_status()
        for chunk in response.iter_raw():
            body += chunk
            if len(body) > _DOCUMENT_BYTES_MAX or time.monotonic() > deadline:
                raise ValueError(f"the response from {url} is too large or too slow")
    return json.loads(body)
