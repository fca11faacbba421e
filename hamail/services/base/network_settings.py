"""Detects this machine's hosting provider, and which network manager controls an interface.

The network manager matters because it may remove floating addresses from the interface.
"""

from pathlib import Path

from hamail.system.programs import read_head

NETWORKD = "systemd-networkd"
NETWORK_MANAGER = "NetworkManager"
IFUPDOWN = "ifupdown"
# The values of KeepConfiguration with which systemd-networkd keeps static addresses, unlike "dhcp" or "dynamic".
KEEP_STATIC_VALUES = {
    "yes",
    "static",
    "true",
    "1",
}
# For each network manager, the advice if it removes floating addresses.
REMEDIES = {
    NETWORKD: "set KeepConfiguration=static in the [Network] section of its .network file",
    NETWORK_MANAGER: "find out what keeps bringing its connection up (journalctl -u NetworkManager)",
    IFUPDOWN: "find out what calls ifdown or ifup (journalctl -u networking)",
}
OWN_COMMAND = 'provider = "command" in its parameters (/usr/share/doc/hamail/docs/reference/addresses.md)'
# The hosting providers whose networks ignore ARP announcements, because they route addresses themselves. Each maps to
# (the provider's full name, advice on how to move an address there).
HOSTING_PROVIDERS = {
    "azure": ("Microsoft Azure", "a load balancer with a health probe and the agent heartbeat:azure-lb"),
    "aws": ("Amazon EC2", f"{OWN_COMMAND}, or the agent heartbeat:aws-vpc-move-ip or heartbeat:awseip"),
    "google": (
        "Google Compute Engine",
        "a load balancer with the agent heartbeat:gcp-ilb, or heartbeat:gcp-vpc-move-vip",
    ),
    "alibaba": ("Alibaba Cloud", "the agent heartbeat:aliyun-vpc-move-ip"),
    "hetzner": (
        "Hetzner Cloud",
        'provider = "hetzner-cloud" in its parameters (/usr/share/doc/hamail/docs/06-addresses-and-sites.md)',
    ),
    "oracle": ("Oracle Cloud", f"{OWN_COMMAND}, or their load balancer"),
    "digitalocean": ("DigitalOcean", f"{OWN_COMMAND}, or their load balancer"),
}
# Each entry is (file in /sys/class/dmi/id, beginning of its content, hosting provider that this identifies).
FIRMWARE_SIGNATURES = (
    ("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77", "azure"),
    ("chassis_asset_tag", "OracleCloud.com", "oracle"),
    ("sys_vendor", "Amazon EC2", "aws"),
    ("bios_version", "4.2.amazon", "aws"),
    ("product_name", "Google Compute Engine", "google"),
    ("sys_vendor", "Hetzner", "hetzner"),
    ("sys_vendor", "DigitalOcean", "digitalocean"),
    ("sys_vendor", "Alibaba Cloud", "alibaba"),
)


def network_manager_of(name: str, index: int, root: Path = Path("/")) -> str:
    """Return NETWORKD, NETWORK_MANAGER or IFUPDOWN, or "" if no known program manages the interface."""
    if _read_value(root / f"run/systemd/netif/links/{index}", "ADMIN_STATE") in ("configured", "configuring"):
        return NETWORKD
    if _read_value(root / f"run/NetworkManager/devices/{index}", "managed") in ("true", "full"):
        return NETWORK_MANAGER
    return IFUPDOWN if name in _ifupdown_interfaces(root) else ""


def drops_foreign_addresses(index: int, root: Path = Path("/")) -> bool:
    """True if systemd-networkd removes other programs' addresses whenever it reconfigures this interface."""
    link = root / f"run/systemd/netif/links/{index}"
    if _read_value(link, "ADMIN_STATE") not in ("configured", "configuring"):
        return False
    file = _read_value(link, "NETWORK_FILE").lstrip("/")
    config_files = [root / file] if file else []
    for folder in ("usr/lib", "run", "etc"):  # Later folders override earlier ones.
        config_files += sorted((root / folder / "systemd/network" / f"{Path(file).name}.d").glob("*.conf"))
    values = [value for path in config_files if (value := _read_value(path, "KeepConfiguration"))]
    return not values or values[-1].lower() not in KEEP_STATIC_VALUES


def _ifupdown_interfaces(root: Path) -> set[str]:
    """Return the interfaces that ifup has configured. Its state file has a line such as "eth0=eth0" for each."""
    return {line.partition("=")[0].strip() for line in read_head(root / "run/network/ifstate").splitlines()}


def _read_value(path: Path, key: str) -> str:
    """Return the last value of `key` in a file of KEY=VALUE lines, or "" if there is none."""
    pairs = [line.partition("=") for line in read_head(path).splitlines()]
    return next((value.strip() for name, _, value in reversed(pairs) if name.strip() == key), "")


def detect_hosting_provider(root: Path = Path("/")) -> str:
    for file, beginning, provider in FIRMWARE_SIGNATURES:
        if read_head(root / "sys/class/dmi/id" / file).startswith(beginning):
            return provider
    return ""
