"""The id of this machine, which survives a change of its host name. See machine-id(5)."""

import hashlib
from pathlib import Path
from typing import Final

_DIGITS: Final = 16  # The length of an id, which is enough that no two machines of a team collide.


def machine_id(root: Path = Path("/")) -> str:
    """Return a hash of the id, which itself is confidential, or "" if the machine has none."""
    try:
        secret = (root / "etc/machine-id").read_bytes().strip()
    except OSError:
        return ""
    return hashlib.sha256(b"waypost " + secret).hexdigest()[:_DIGITS] if secret else ""
