"""The choices in a channel's settings. This imports nothing, because the help of hamailctl needs it."""

WEBHOOK_FORMATS = ("json", "slack", "mattermost", "teams", "discord", "telegram", "ntfy")
SMTP_PORTS = {"starttls": 587, "tls": 465, "none": 25}  # The default port for each value of the setting `tls`.
