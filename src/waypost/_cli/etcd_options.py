"""The options with which ``waypost serve`` and ``waypost cluster init`` connect to etcd."""

from functools import partial
from typing import Final

import click

from waypost._base.os.renewable import Renewable
from waypost._base.user_files import read_user_file
from waypost._server.etcd_client.settings import EtcdSettings

_FILE: Final = click.Path(exists=True, dir_okay=False)
ETCD_OPTIONS: Final = (
    click.option(
        "--etcd",
        metavar="URL[,URL]",
        help="Store all data in this etcd cluster. Any number of diskless nodes can share it.",
    ),
    click.option(
        "--etcd-prefix",
        default="/waypost",
        show_default=True,
        help="The key prefix to use in etcd. Each registry needs its own prefix.",
    ),
    click.option("--etcd-ca", type=_FILE, help="The CA certificates used to verify etcd."),
    click.option("--etcd-cert", type=_FILE, help="The client certificate for etcd authentication."),
    click.option("--etcd-key", type=_FILE, help="The private key for --etcd-cert."),
    click.option("--etcd-user", help="Username for etcd authentication."),
    click.option(
        "--etcd-password-file",
        type=_FILE,
        help="A file with the etcd password on its first line.",
    ),
)


def etcd_settings(
    *,
    etcd: str | None,
    etcd_prefix: str,
    etcd_ca: str | None,
    etcd_cert: str | None,
    etcd_key: str | None,
    etcd_user: str | None,
    etcd_password_file: str | None,
) -> EtcdSettings:
    """Build the etcd settings from the ``--etcd`` options.

    A cluster member may be given etcd credentials but no endpoints. The member uses those
    credentials if the cluster later switches to the etcd engine.
    """
    password = Renewable([etcd_password_file], partial(_read_password, etcd_password_file))
    return EtcdSettings(
        endpoints=tuple(etcd.split(",")) if etcd else (),
        prefix=etcd_prefix,
        ca=etcd_ca or "",
        cert=etcd_cert or "",
        key=etcd_key or "",
        user=etcd_user or "",
        password=password.current(),
        renewed_password=password.current,
    )


def _read_password(file: str | None) -> str:
    lines = read_user_file(file).splitlines() if file else []
    return lines[0] if lines else ""
