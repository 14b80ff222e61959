"""The optional compiled part: validates and applies the most frequent commands on their bytes.

The Python code is the reference.  The C code takes only *plain* writes: ``Register``, ``SetHealth``
and ``Deregister``, encoded as ``encode_part`` does it.  It never refuses anything.  Whatever it is
not sure of, such as a client's text beyond ASCII, goes to the Python code, which decides and
explains.

Read ``msgpack.h``, then ``commands.h``, then ``validate.c`` and ``apply.c``.  ``docs/speed.md``
says why it is written in C, and how it is tested.  ``WAYPOST_PURE=1`` switches it off.
"""

import os
from importlib import import_module
from typing import TYPE_CHECKING, Final

__all__ = ["BUILD", "IS_ACTIVE", "IS_INSTALLED", "extension"]

if TYPE_CHECKING:
    from waypost._server.catalog.speedups import _extension as extension  # pyright: ignore[reportMissingModuleSource]
else:
    try:
        extension = import_module("waypost._server.catalog.speedups._extension")
    except ImportError:
        extension = None

IS_INSTALLED: Final = hasattr(extension, "apply_part")
IS_ACTIVE: Final = IS_INSTALLED and os.environ.get("WAYPOST_PURE", "") in ("", "0")
BUILD: Final = "compiled" if IS_ACTIVE else "python"
