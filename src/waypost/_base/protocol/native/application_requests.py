"""The bodies of an ``APPLICATION`` request and its response, and the checks before a write.

Problems, ``waypost ps`` and later deploys use a stored record without checking it again.
"""

from typing import Final, cast

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.native.applications import (
    MACHINE_REPLICAS_MAX,
    RECORD_BYTES_MAX,
    ApplicationState,
    Departure,
    RecordedProgram,
)
from waypost._base.protocol.native.commands import PutApplication
from waypost._base.protocol.native.configuration import validate_source
from waypost.errors import Invalid, shortened
from waypost.model import validate_service

# The largest number in a record. As Unix milliseconds, it is still a date with four digits.
_NUMBER_MAX: Final = 10**14

# The most characters of a text that an error quotes, so that it fits one line.
_QUOTED_CHARS: Final = 80

# Decodes the source whose record is read, or the command that writes a record.
decode_application_request: Final = msgspec.msgpack.Decoder(str | PutApplication).decode

decode_application_state: Final = msgspec.msgpack.Decoder(ApplicationState).decode


def validate_put_application(command: PutApplication) -> PutApplication:
    """Return a command with canonical service names, or raise ``Invalid``."""
    record = command.record
    validate_source(record.source)

    size = len(msgspec.msgpack.encode(record))
    if size > RECORD_BYTES_MAX:
        raise Invalid(
            f"The record of {record.source!r} has {size} bytes, but the limit is "
            f"{RECORD_BYTES_MAX}. Divide its programs among several applications.",
            field="record",
        )

    validate_fields(command)
    _validate_values(msgspec.to_builtins(command))

    programs = {name: _validate_program(program) for name, program in record.programs.items()}
    departures = tuple(map(_validate_departure, command.departures))
    return PutApplication(replace(record, programs=programs), command.after, departures)


def _validate_values(value: object) -> None:
    """Raise ``Invalid`` if any nested text is unprintable, or any number is out of range."""
    if isinstance(value, str) and not value.isprintable():
        raise Invalid(
            f"The name {shortened(value, _QUOTED_CHARS)!r} has an unprintable character. Use "
            "another name.",
            field="record",
        )
    if isinstance(value, int) and not 0 <= value <= _NUMBER_MAX:
        raise Invalid(
            f"The record has the number {value}. Use numbers from 0 to {_NUMBER_MAX}.",
            field="record",
        )

    if isinstance(value, dict):
        value = list(cast("dict[str, object]", value).items())
    if isinstance(value, list | tuple):
        for item in cast("list[object]", value):
            _validate_values(item)


def _validate_program(program: RecordedProgram) -> RecordedProgram:
    for machine, placement in (*program.machines.items(), *program.retired.items()):
        _validate_machine(machine)
        if placement.replicas > MACHINE_REPLICAS_MAX:
            raise Invalid(
                f"The program {program.service!r} has {placement.replicas} replicas on {machine}. "
                f"Use at most {MACHINE_REPLICAS_MAX}.",
                field="replicas",
            )

    return replace(program, service=validate_service(program.service))


def _validate_departure(departure: Departure) -> Departure:
    _validate_machine(departure.machine)
    return replace(departure, service=validate_service(departure.service))


def _validate_machine(machine: str) -> None:
    # An empty name would match the tokens and the instances that belong to no machine.
    if not machine:
        raise Invalid("A machine has no name. Give it a host name.", field="machine")
