"""Read the text files that users write: tokens, secrets, certificates and configuration.

Every instrumented process imports this module, so it must stay cheap to import.
"""

import errno
import os
from typing import Final

# The maximum size of a file. A system's whole bundle of CA certificates has about 0.2 MiB.
FILE_BYTES_MAX: Final = 4 << 20


class UnusableFile(OSError):
    """A file is too large, or is not UTF-8. ``strerror`` has the problem and the fix.

    It is an ``OSError``, so that a caller handles every reason for a failed read in one place.
    """

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}"


def read_user_file(path: str | os.PathLike[str]) -> str:
    """Return the text of a UTF-8 file, without a byte order mark, and with LF instead of CRLF.

    The file is opened once and read in order, so it may be a pipe.

    Raises:
        OSError: The file cannot be read, is too large or is not UTF-8. ``strerror`` says which,
            and never quotes the content.
    """
    with open(path, "rb") as file:  # noqa: PTH123  (pathlib is slow to import)
        data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        reason = f"it is larger than {FILE_BYTES_MAX >> 20} MiB; use a smaller file"
        raise UnusableFile(errno.EFBIG, reason, os.fspath(path))

    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError:
        text = None
    # UTF-16 without a byte order mark can be valid UTF-8, but no text has its null bytes.
    if text is None or "\0" in text:
        reason = "it is not UTF-8 text; save it with the encoding UTF-8"
        raise UnusableFile(errno.EILSEQ, reason, os.fspath(path))
    return text.replace("\r\n", "\n")
