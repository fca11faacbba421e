"""The areas into which doctor sorts its checks. The help of `doctor --only` lists them."""

from hamail import registry

AREA_TITLES = {
    "nodes": "Nodes and links",
    "fence": "Fencing",
    "watchdog": "Watchdog",
    "storage": "Storage",
    "copies": "Replicated data",
    **{name: service.title for name, service in registry.MAIL_SERVERS.items()},
    "containers": "Containers",
    "same": "The same on both nodes",
    "boot": "Boot, and competing programs",
    "backup": "Backups and jobs",
    "notify": "Notifications",
    "dns": "DNS",
}
SINGLE_SERVER_TITLES = AREA_TITLES | {"nodes": "Server", "copies": "Far copy", "same": "Certificates", "boot": "Boot"}
AREAS = tuple(AREA_TITLES)
