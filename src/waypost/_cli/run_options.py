"""Turns the declared options of a program into the flags of ``run``, ``register`` and ``proxy``."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import click
lazy from click.shell_completion import CompletionItem

from waypost._apps.file import value_types
from waypost._apps.file.options import (
    GROUPS,
    OPTIONS,
    Option,
    OptionValues,
    validate_options,
    without_empty,
)
from waypost._cli.options import is_given, with_options
from waypost.errors import Invalid

# The flags in each section of the help. The remaining ones come first.
HELP_GROUPS: Final = {
    title: " ".join(option.flag for option in options) for title, options in GROUPS.items()
}

_Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


class _ClickType(click.ParamType[Any]):
    """Lets click parse and complete the values of an option."""

    def __init__(self, value_type: value_types.ValueType) -> None:
        self.name = value_type.name
        self._type = value_type

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return self._type.parse(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)

    def shell_complete(
        self,
        ctx: click.Context,  # noqa: ARG002
        param: click.Parameter,  # noqa: ARG002
        incomplete: str,
    ) -> list[CompletionItem]:
        words = self._type.choices
        return [
            CompletionItem(word) for word in words if word.lower().startswith(incomplete.lower())
        ]


def program_options(command: str) -> _Decorator:
    """Return a decorator that adds a command's options. Its parameters are named by their keys."""
    flags = [option for option in OPTIONS.values() if not option.is_only_for_jobs]
    options = [option for option in flags if command == "run" or command in option.also_for]
    return with_options(*map(_click_option, options))


def _click_option(option: Option) -> _Decorator:
    if option.type is value_types.FLAG:
        return click.option(option.flag, is_flag=True, envvar=option.variable, help=option.help)

    return click.option(
        option.flag,
        type=_ClickType(option.type),
        multiple=option.is_repeated,
        default=option.default,
        show_default=option.default is not None,
        metavar=option.metavar,
        envvar=option.variable,
        help=_help_of(option),
    )


def _help_of(option: Option) -> str:
    if not option.is_repeated:
        return option.help

    # A note in brackets stays last, as in "A tag. Can be repeated. [default: none]".
    text, bracket, note = option.help.partition(" [")
    return f"{text} Can be repeated.{bracket}{note}"


def given_flags(parameters: Mapping[str, Any]) -> OptionValues:
    """Return the options of a program that the user has set, even to an empty text."""
    return {key: value for key, value in parameters.items() if key in OPTIONS and is_given(key)}


def validated_flags(parameters: Mapping[str, Any], *, has_name: bool) -> OptionValues:
    """Return the options of a program that has no file, or raise a usage error."""
    values = without_empty(given_flags(parameters))
    try:
        validate_options(values, has_name=has_name, flags=values)
    except Invalid as error:
        raise click.UsageError(error.message) from None
    return values
