"""Plans init's changes to Dovecot: it fixes the rules in checks.py, and moves Dovecot's sockets with Postfix's queue.

The locations of the mailboxes never change.
"""

import contextlib
import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from hamail.services import dovecot_commands
from hamail.services.base.checks import fix_all
from hamail.services.base.config_proposal import ConfigProposal
from hamail.services.base.listen_addresses import is_machine_specific
from hamail.services.base.setup_host import COMMAND_TIMEOUT_S
from hamail.services.dovecot import checks, facts, mailbox_paths, settings
from hamail.services.dovecot.mailbox_paths import UserListing
from hamail.services.dovecot.settings import CONFIG, STOCK_BASE, ConfigBlock
from hamail.system.host import Host
from hamail.system.programs import ProgramError, run

# Captures the file pattern in a line such as "!include conf.d/*.conf" or "!include_try local.conf".
_INCLUDE = re.compile(r"""(?m)^[ \t]*!include(?:_try)?[ \t]+["']?([^"'#\n]*[^"'#\s]).*$""")


def plan_changes(proposal: ConfigProposal, config: ConfigBlock, hostname: str) -> None:
    """Add the changes that Dovecot needs for failover to `proposal`. Raises ProgramError if Dovecot rejects them."""
    before = _inline_includes(proposal, CONFIG)
    editor = checks.DovecotEditor(proposal, config, list(dict.fromkeys(_config_files(proposal, CONFIG))), hostname)
    fix_all(editor, checks.shutdown_clients_faults(config.get("shutdown_clients", "yes")))
    # A socket inside a Postfix queue that moves gets its new path. Backslashes are doubled for `re.sub`.
    for old in facts.absolute_socket_paths(config):
        new = proposal.path_after_queue_move(old).replace("\\", r"\\")
        for file in editor.replace(rf"(?<![\w/.-]){re.escape(old)}(?![\w/.-])", new):
            proposal.reasons.append(f"{PurePosixPath(file).name}: Dovecot's sockets for Postfix follow the queue")
    hosts = [address.strip("[]") for address in facts.all_listen_addresses(config)]
    fix_all(editor, checks.listen_faults(hosts, facts.is_proxied(config), proposal.addresses))
    values = (block.get("mail_fsync", config.get("mail_fsync")) for block in config.walk())
    fix_all(editor, (fault for value in values for fault in checks.fsync_faults(value)))
    fix_all(editor, checks.mbox_faults(facts.syncs_mbox(config)))
    fix_all(editor, checks.lock_faults({"": settings.lock_hostname(config)}))
    if replication := facts.replication_settings(config):
        proposal.remarks.append(
            f"{checks.replication_problem(replication)}. Unless it copies to a third server, stop here and "
            f"bring all mail to the first server, as described in {checks.REPLICATOR_GUIDE}"
        )
    after = _inline_includes(proposal, CONFIG)
    _report_blockers(proposal, config if after == before else _parse_with_doveconf(proposal.host, after))


def _report_blockers(proposal: ConfigProposal, result: ConfigBlock) -> None:
    """Add a blocker, which forbids the changes, for each problem that remains in the edited settings."""
    for old in facts.absolute_socket_paths(result):
        new = proposal.path_after_queue_move(old)
        if new != old:
            proposal.blockers.append(f"Dovecot's socket {old} has to become {new}. Spell its path out in the settings")
    for address in filter(is_machine_specific, facts.all_listen_addresses(result)):
        proposal.blockers.append(
            f"Dovecot listens on {address}, which the other server lacks, and opening that listener on all addresses "
            "would change who can use it. Set it to * or 127.0.0.1"
        )


def _included_files(proposal: ConfigProposal, file: str, pattern: str) -> list[str]:
    return proposal.matching_files(os.path.normpath(PurePosixPath(file).parent / pattern))


def _config_files(proposal: ConfigProposal, file: str) -> Iterator[str]:
    """Yield the configuration file and all files that it includes. Dovecot has already ruled out include loops."""
    yield file
    for pattern in _INCLUDE.findall(proposal.proposed_text(file)):
        for other in _included_files(proposal, file, pattern):
            yield from _config_files(proposal, other)


def _inline_includes(proposal: ConfigProposal, file: str) -> str:
    """Return the configuration as one text, with includes inlined and relative paths made absolute."""
    folder = proposal.host.path(file).parent
    # Matches a setting up to the start of a relative file name, as in "ssl_cert = <cert.pem".
    relative = r"(?m)^([ \t]*(?:\w+[ \t]*=[ \t]*<|\w*(?:cert|key|ca|dh)_file[ \t]*=[ \t]*))(?=[\w.])(?!inline:)"
    text = re.sub(relative, lambda match: f"{match[1]}{folder}/", proposal.proposed_text(file))
    return _INCLUDE.sub(
        lambda include: "\n".join(
            _inline_includes(proposal, included) for included in _included_files(proposal, file, include[1])
        ),
        text,
    )


def _parse_with_doveconf(host: Host, text: str) -> ConfigBlock:
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch, "dovecot.conf").write_bytes(text.encode("latin-1"))
        return facts.read_config(Host(ask=host.ask), f"{scratch}/dovecot.conf")


def list_users(host: Host, config: ConfigBlock) -> UserListing:
    """List Dovecot's users. If no running Dovecot lists any, start a temporary Dovecot that accepts no clients."""
    if host.status(f"{config.get('base_dir', STOCK_BASE)}/master.pid"):
        listing = mailbox_paths.list_users(host, str(host.path(CONFIG)))
        if listing.fields:
            return listing
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch).chmod(0o755)
        file = Path(scratch, "dovecot.conf")
        file.touch(mode=0o600)  # The file may hold passwords.
        file.write_text(_private_config(host, scratch))
        try:
            started = run(["/usr/sbin/dovecot", "-c", file], COMMAND_TIMEOUT_S, env={})
            if not started.code:
                return mailbox_paths.list_users(host, str(file))
            return UserListing(
                problem=f"Dovecot does not start: {started.output[-200:] or f'exit code {started.code}'}"
            )
        except ProgramError as error:
            return UserListing(problem=f"Dovecot does not start: {error}")
        finally:
            with contextlib.suppress(ProgramError):
                host.ask(*dovecot_commands.doveadm(str(file), "stop"))


def _private_config(host: Host, folder: str) -> str:
    """Return the configuration of a temporary Dovecot that opens none of the listeners and writes only to `folder`."""
    text = settings.dump_full_config(host.ask, str(host.path(CONFIG)))
    # Remove the blocks of all services but auth and dict, and then the listeners of those two.
    text = re.sub(r"(?ms)^service (?!auth|dict)[^\n]*\{$.*?^\}\n", "", text)
    text = re.sub(r"(?ms)^  (unix|fifo|inet)_listener [^\n]*\{$.*?^  \}\n", "", text)
    lines = [f"{key} = {folder}/{key}" for key in ("base_dir", "state_dir", "log_path", "info_log_path")]
    lines += ["instance_name = hamail-setup", "auth_socket_path = auth-userdb", "protocols =", "ssl = no"]
    return text + "\n".join(lines) + "\n"
