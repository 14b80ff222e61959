"""Copy Waypost's warnings and errors to the file "warnings", regardless of the log handlers."""

import logging
from typing import Any

_create_record = logging.getLogRecordFactory()


def _create_and_copy_record(*arguments: Any, **options: Any) -> logging.LogRecord:
    record = _create_record(*arguments, **options)
    if (record.name or "").startswith("waypost") and record.levelno >= logging.WARNING:
        with open("warnings", "a", encoding="utf-8") as file:
            file.write(f"{record.levelname} {record.getMessage()}\n")
    return record


open("warnings", "a", encoding="utf-8").close()
logging.setLogRecordFactory(_create_and_copy_record)
