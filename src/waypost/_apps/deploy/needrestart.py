"""Keeps needrestart from restarting Waypost's units.

After a library's update, needrestart restarts every unit that has loaded it, and Ubuntu lets it do
so unattended. That would stop all replicas and the node together, and begin a running job again.

Its configuration is Perl. The file below finds the deployed units whenever needrestart runs, since
their names have no common prefix. It thus covers all applications, whichever build deployed them.
"""

from pathlib import Path
from typing import Final

from waypost._apps.deploy import systemd_host, units

_FILE: Final = "etc/needrestart/conf.d/waypost.conf"
_TEXT: Final = rf"""# Written by Waypost, which replaces this file.
# needrestart lists Waypost's units, but does not restart them. Use 'waypost deploy --restart'.
$nrconf{{override_rc}}{{qr(^waypost(-agent)?\.service$)}} = 0;

foreach my $path (glob('/etc/systemd/system/*.{{service,target}}')) {{
    -f $path && open(my $unit, '<', $path) or next;
    read($unit, my $start, {len(units.HEADER)});
    next unless $start eq q({units.HEADER});

    # This also matches the program's other versions, and the units of 'waypost exec'.
    my ($account) = $path =~ m{{([^/\@]+)(?:\@[^/]*)?\.\w+$}};
    $nrconf{{override_rc}}{{'^' . quotemeta($account) . '@'}} = 0;
}}
"""


def exclude_units(root: Path = Path("/")) -> None:
    """Write the configuration, even without needrestart, which may be installed later."""
    file = root / _FILE
    file.parent.mkdir(parents=True, exist_ok=True)
    systemd_host.write_file(file, _TEXT)
