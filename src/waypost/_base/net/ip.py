"""Parse IP addresses and recognize loopback hosts."""

from ipaddress import IPv4Address, IPv6Address, ip_address

from waypost._base.net.name_caches import name_cache

Address = IPv4Address | IPv6Address


@name_cache(65_536)
def is_loopback(host: str) -> bool:
    """Return True if the host is a loopback address or ``localhost``."""
    address = read_address(host)
    return host == "localhost" if address is None else address.is_loopback


@name_cache(65_536)
def read_address(text: str) -> Address | None:
    """Parse an IP address, or return None if the text is not a valid address.

    An IPv4-mapped IPv6 address is returned as IPv4.
    """
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None

    if isinstance(address, IPv6Address) and address.ipv4_mapped:
        return address.ipv4_mapped
    return address
