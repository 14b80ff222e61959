"""The help of a grant names the powers that an admin would not expect."""

import click

from waypost._cli.allow import allow


def test_operate_mentions_the_call_settings_and_the_tls_name() -> None:
    (option,) = (each for each in allow.params if each.name == "operate")

    assert isinstance(option, click.Option)
    assert "call settings, including the TLS name" in (option.help or "")
