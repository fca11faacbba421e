"""The resource that makes backups on a schedule. The work itself is in `hamail.admin.backup`."""
