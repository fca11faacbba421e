"""Hidden steps for docs/08-the-spare.md."""

from tests.manual.reader import Reader


def allow_ssh(reader: Reader) -> None:
    """Lets root log in from n1 to n2."""
    own_key = "cp /etc/ssh/ssh_host_ed25519_key /root/.ssh/id_ed25519"
    reader.step_run("n1", f"mkdir -p /root/.ssh; {own_key}; echo StrictHostKeyChecking no >/root/.ssh/config")
    reader.step_run("n2", "mkdir -p /root/.ssh; cat /etc/ssh/ssh_host_ed25519_key.pub >>/root/.ssh/authorized_keys")
