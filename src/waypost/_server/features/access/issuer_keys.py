"""Fetch the keys of a trust rule's issuer, and verify JWTs with them.

The JSON Web Key Set (JWKS) comes only from the file, URL or issuer that the rule names. Headers of
a JWT that name or contain a key, such as ``jku`` and ``jwk``, are ignored.

A fetch blocks, and runs in a thread. An issuer may be hostile, so its responses are bounded. The
rule's bearer token is sent only to the configured URL and to the ``jwks_uri`` that the issuer
names, which has another host on Kubernetes. A redirect cannot leave the origin of either.
"""

import asyncio
import hashlib
import json
import ssl
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from importlib import import_module
from ipaddress import ip_address, ip_network
from typing import Any, Final, NamedTuple
lazy from urllib.request import getproxies_environment

from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
lazy import httpx2
lazy import jwt

from waypost._base.net.tls import verifying_context
from waypost._base.protocol.access.trust_rules import TrustRule, claimed_issuer, is_safe_url
from waypost._base.user_files import read_user_file
from waypost._server.features.access.refusal_reasons import InvalidClaim, quoted
from waypost._server.features.access.signature_checks import InTurn, at_once
from waypost.errors import TokenExpired, Unauthenticated, Unavailable

# The timeout for each step of a request to the issuer. Clients do not wait much longer.
FETCH_S: Final = 3.0

# The maximum size of an issuer's response, which is enough for hundreds of keys.
DOCUMENT_BYTES_MAX: Final = 256 << 10

# The number of redirects that a request follows. An issuer that has moved a path needs one.
_REDIRECTS_MAX: Final = 3

_RSA: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")

# The accepted algorithms. All are asymmetric, because an issuer's keys are public.
ALGORITHMS: Final = (*_RSA, "ES256", "ES384", "ES512", "EdDSA")

# Keys are fetched again at this age. A withdrawn key then stops working, and an outage of the
# issuer is reported before JWTs expire.
REFRESH_NS: Final = 30 * 10**9
# The minimum time between fetches that JWTs cause, so that forgers cannot flood the issuer.
RETRY_NS: Final = 5 * 10**9
# How long keys are used while the issuer is down, which leaves time to repair it.
STALE_NS: Final = 6 * 3600 * 10**9
# How long a JWT with an unknown key waits for newer keys. Such a JWT may also be forged.
_WAIT_S: Final = 1.0

# The time after which a fetch counts as failed. File reads and name lookups have no timeout.
STUCK_S: Final = 20

# The maximum number of keys that are tried for one JWT, which bounds the work for a forged one.
_KEYS_MAX: Final = 8

# The limits on the size and the exponent of an RSA key, which bound the time for a check. Issuers
# use 4,096 bits and the exponent 65,537.
_RSA_BITS_MAX: Final = 8_192
_RSA_EXPONENT_MAX: Final = 2**32

# The fields of a key that are read. The library would take long to validate a private key.
_PUBLIC_FIELDS: Final = ("kty", "kid", "use", "alg", "crv", "x", "y", "n", "e")
# The uses of a key that signs JWTs. The "x509-svid" keys of a SPIFFE bundle sign certificates.
_KEY_USES: Final = (None, "sig", "jwt-svid")

# The maximum length of the reason for a failed fetch, which can quote the issuer's response.
_FAILURE_CHARS_MAX: Final = 300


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
    except ValueError, RecursionError:
        return None


def _tls_context(rule: TrustRule) -> ssl.SSLContext:
    try:
        return verifying_context(rule.ca_file)
    except OSError as error:  # The error does not name the file.
        raise ValueError(f"{rule.ca_file} cannot be loaded: {error.strerror}") from None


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
    except ValueError, ImportError, httpx2.InvalidURL:  # The error could quote a password.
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


def import_libraries() -> None:
    """Import the lazy libraries of this module, which take 5 MiB and would block an event loop."""
    for library in "httpx2", "jwt":
        import_module(library)


type _Jwk = jwt.PyJWK  # Unlike the annotation of a field, an alias does not import the library.


class _Key(NamedTuple):
    id: str | None
    # The key for each algorithm that it accepts. Before PyJWT 2.16, a `PyJWK` has only one.
    by_algorithm: dict[str, _Jwk]
    # A digest of the public key, which is the same for every way to write the key.
    fingerprint: str


def unverified_claims(text: str) -> dict[str, Any]:
    """Return the claims of a JWT, for selecting its rules. Raise ``Unauthenticated`` if invalid."""
    try:
        payload = jwt.decode(text, options={"verify_signature": False})
    except jwt.PyJWTError, ValueError, RecursionError:
        raise Unauthenticated("The JWT is malformed. Check the path of its file.") from None
    subject = payload.get("sub")
    if not (isinstance(subject, str) and subject and subject.isprintable()):
        raise Unauthenticated(f"The JWT's claim 'sub' is {quoted(subject)}. Use printable text.")
    return payload


class Issuer:
    """The cached keys of one issuer.

    The keys are fetched again every ``REFRESH_NS``, and when a JWT matches none of them. If a fetch
    raises an error, the previous keys stay in use until they are ``STALE_NS`` old.
    """

    def __init__(self, rule: TrustRule, clock: Callable[[], int]) -> None:
        """Use only the key source of ``rule``, so that several rules can share the keys."""
        self._rule = rule
        self._clock = clock
        self._keys: list[_Key] = []
        # These times start so far in the past that the first fetch is due at once.
        self._fetched_ns = clock() - STALE_NS  # When a key set was last loaded.
        # When the latest fetch ended, or began if it is still in progress.
        self.attempted_ns = clock() - REFRESH_NS
        self._requested_ns = clock() - RETRY_NS  # When a JWT last caused a fetch.
        self._fetching: asyncio.Future[list[_Key]] | None = None
        self._failure = ""

    @property
    def failure(self) -> str:
        """The reason why the latest fetch gave no keys, or "" if it gave some."""
        is_stuck = self._fetching and self._clock() - self.attempted_ns >= STUCK_S * 10**9
        return f"no response within {STUCK_S} s" if is_stuck else self._failure

    @property
    def has_keys(self) -> bool:
        return bool(self._keys) and self._clock() - self._fetched_ns < STALE_NS

    @property
    def is_current(self) -> bool:
        """Whether the latest fetch has ended and gave keys."""
        return self.has_keys and not (self._fetching or self._failure)

    @property
    def is_due(self) -> bool:
        interval_ns = RETRY_NS if self._failure else REFRESH_NS
        return not self._fetching and self._clock() - self.attempted_ns >= interval_ns

    async def verify(self, text: str, rule: TrustRule, in_turn: InTurn = at_once) -> str:
        """Check the signature, algorithm, issuer, audience and validity period of a JWT.

        The cached keys are tried first. If none of them has signed the JWT, the keys may be fetched
        again for a second try. ``in_turn`` runs each try, and may queue it to limit the CPU time.

        Returns:
            The fingerprint of the key that has signed the JWT.

        Raises:
            TokenExpired: The signature is valid, but the JWT has expired.
            Unauthenticated: Another check failed.
            Unavailable: This node has no recent keys of the issuer.
        """
        tried_keys = self._keys if self.has_keys else None
        check = partial(self._signer, text, rule)
        if tried_keys:
            signer = await in_turn(check)
            if signer:
                return signer

        await self._wait_for_new_keys(timeout_s=_WAIT_S if tried_keys else FETCH_S)
        if not self.has_keys:
            raise Unavailable(
                "The keys of the JWT's issuer cannot be loaded. Ask an admin to check 'waypost "
                "status'."
            )

        has_new_keys = self._keys is not tried_keys
        signer = await in_turn(check) if has_new_keys else ""
        if not signer:
            raise Unauthenticated(
                "The JWT is not signed with a key of its issuer. Request a new JWT from the issuer."
            )
        return signer

    async def _wait_for_new_keys(self, timeout_s: float) -> None:
        """Wait for the running fetch, or start one unless another JWT has recently caused one.

        A recent periodic fetch is no reason to skip this one. Nomad, for example, creates its first
        key shortly after its start, and does not retry a refused login.
        """
        if not self._fetching:
            if self._clock() - self._requested_ns < RETRY_NS:
                return
            self._requested_ns = self._clock()
        await asyncio.wait([self.fetch()], timeout=timeout_s)

    def accepting_key(self, text: str, rule: TrustRule) -> str:
        """Return the result of ``verify`` with only the cached keys, or "" for any failure."""
        with suppress(Unauthenticated):
            return self._signer(text, rule) if self.has_keys else ""
        return ""

    def has_signed(self, text: str, rule: TrustRule) -> bool:
        """Return True if a cached key has signed a JWT, even if its claims are invalid."""
        try:
            return self.has_keys and bool(self._signer(text, rule))
        except Unauthenticated as error:
            return isinstance(error, TokenExpired | InvalidClaim)

    def _signer(self, text: str, rule: TrustRule) -> str:
        """Return the fingerprint of the cached key that has signed a JWT, or "" if none has.

        Raises:
            Unauthenticated: The JWT is malformed, or has a bad claim. The subclasses
                ``TokenExpired`` and ``InvalidClaim`` imply that the signature is valid.
        """
        try:
            return self._try_keys(text, rule)
        except jwt.ExpiredSignatureError:
            raise TokenExpired(
                "The JWT has expired. Check that its issuer is running and replaces the JWT, and "
                "that the clocks are correct."
            ) from None
        except jwt.InvalidAudienceError:
            raise InvalidClaim(
                f"The JWT's claim 'aud' is {quoted(unverified_claims(text)['aud'])}. Request a JWT "
                "for the audience of the trust rule."
            ) from None
        except jwt.ImmatureSignatureError:
            raise InvalidClaim(
                "The JWT's claim 'nbf' or 'iat' is in the future. Correct the clocks, or raise the "
                "trust rule's leeway with 'waypost apply'."
            ) from None
        except jwt.MissingRequiredClaimError as error:
            raise InvalidClaim(
                f"The JWT's claim {error.claim!r} is missing. Configure the issuer to add it."
            ) from None
        except (jwt.PyJWTError, TypeError, ValueError, OverflowError) as error:
            raise Unauthenticated(
                f"The JWT is invalid ({quoted(str(error))}). Request a new JWT from the issuer."
            ) from None

    def _try_keys(self, text: str, rule: TrustRule) -> str:
        """Return the signing key's fingerprint or "". Raise PyJWT's error for a bad claim."""
        header = jwt.get_unverified_header(text)
        key_id = header.get("kid")
        algorithm = str(header.get("alg"))
        # A JWT without a key id may match any key, and a key without an id may match any JWT.
        keys = [key for key in self._keys if key_id is None or key.id in (key_id, None)]
        for key in keys[:_KEYS_MAX]:
            if algorithm not in key.by_algorithm:
                continue
            with suppress(jwt.InvalidSignatureError):
                payload = jwt.decode(
                    text,
                    key.by_algorithm[algorithm],
                    algorithms=[algorithm],
                    audience=rule.audience,
                    leeway=rule.leeway_ms / 1000,
                    options={"require": ["exp", "aud", "sub"]},
                )
                if claimed_issuer(payload) != rule.issuer:
                    raise jwt.InvalidIssuerError("Invalid issuer")
                return key.fingerprint
        return ""

    def fetch(self) -> asyncio.Future[list[_Key]]:
        """Start to load the keys unless a fetch is in progress, and return the fetch."""
        if self._fetching is None:
            self.attempted_ns = self._clock()
            result = Future[list[_Key]]()
            # A few slow issuers would occupy all threads of a pool, and delay the node's exit.
            args = self._rule, result
            threading.Thread(target=_load_keys, args=args, name="waypost-keys", daemon=True).start()
            self._fetching = asyncio.wrap_future(result)
            self._fetching.add_done_callback(self._fetched)
        return self._fetching

    def _fetched(self, fetch: asyncio.Future[list[_Key]]) -> None:
        self._fetching = None
        self.attempted_ns = self._clock()
        error = fetch.exception()
        if error is None:
            self._keys = fetch.result()
            self._fetched_ns = self._clock()
            self._failure = "" if self._keys else "the key set has no supported signing key"
        else:
            # Use one short, printable line. The repr of a decoding error contains the whole file.
            why = f"{type(error).__name__}: {error}".splitlines()[0][:_FAILURE_CHARS_MAX]
            self._failure = "".join(filter(str.isprintable, why))


def _load_keys(rule: TrustRule, result: Future[list[_Key]]) -> None:
    if not result.set_running_or_notify_cancel():
        return
    try:
        keys = [_key_of(entry) for entry in read_key_set(rule)]
        result.set_result([key for key in keys if key is not None])
    except Exception as error:  # noqa: BLE001 - the node reports it as the issuer's failure
        result.set_exception(error)


def _key_of(entry: Any) -> _Key | None:
    """Parse an entry of a key set. Return None unless it is a supported signing key."""
    try:
        fields = {name: entry[name] for name in _PUBLIC_FIELDS if name in entry}
        jwk = jwt.PyJWK(fields)
    except jwt.PyJWTError, KeyError, TypeError, ValueError:
        return None  # RFC 7517 says to ignore unsupported keys.

    if jwk.algorithm_name not in ALGORITHMS or jwk.public_key_use not in _KEY_USES:
        return None
    key = jwk.key
    if isinstance(key, RSAPublicKey) and (
        key.key_size > _RSA_BITS_MAX or key.public_numbers().e > _RSA_EXPONENT_MAX
    ):
        return None

    # Only an RSA key leaves a choice, because the curve of any other key implies its algorithm.
    allows_any_rsa = jwk.key_type == "RSA" and not entry.get("alg")
    encoded = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    algorithms = _RSA if allows_any_rsa else (jwk.algorithm_name,)
    by_algorithm = {algorithm: jwt.PyJWK(fields, algorithm) for algorithm in algorithms}
    return _Key(jwk.key_id, by_algorithm, hashlib.sha256(encoded).hexdigest())
