"""A command group with a default. It is apart from its commands, so that completion can use it."""

from typing import Any

import click


class DefaultGroup(click.Group):
    """A group that runs the subcommand ``default`` unless the first argument names another."""

    def __init__(self, *args: Any, default: str, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self.default = default

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if not args or args[0] in self.commands or args[0] in ctx.help_option_names:
            return super().parse_args(ctx, args)

        is_action_second = len(args) > 1 and args[1] in self.commands
        if is_action_second and not args[0].startswith("-"):
            corrected = f"waypost {self.name} {args[1]} {args[0]}"
            raise click.UsageError(f"The action comes before the service. Run '{corrected}'.", ctx)
        return super().parse_args(ctx, [self.default, *args])
