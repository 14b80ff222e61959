"""Signs JWTs as an issuer does."""

from typing import Any

import jwt


def sign(claims: dict[str, Any], key: Any, algorithm: str, **headers: str) -> str:
    """Return a JWT that is signed with a private key, or an unsigned one if the key is None."""
    if key is None:
        return jwt.encode(claims, None, algorithm, headers)
    entry = jwt.get_algorithm_by_name(algorithm).to_jwk(key, as_dict=True)
    return jwt.encode(claims, jwt.PyJWK(entry, algorithm), algorithm, headers)
