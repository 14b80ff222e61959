"""Copy Waypost's log records to the file "records", however the server configures its handlers."""

import logging
from typing import Any

_create_record = logging.getLogRecordFactory()


def _create_and_copy_record(*arguments: Any, **options: Any) -> logging.LogRecord:
    record = _create_record(*arguments, **options)
    if (record.name or "").startswith("waypost"):
        with open("records", "a", encoding="utf-8") as records:
            records.write(f"{record.levelname} {record.getMessage()}\n")
    return record


open("records", "a", encoding="utf-8").close()
logging.setLogRecordFactory(_create_and_copy_record)
