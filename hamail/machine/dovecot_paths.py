"""The paths that Dovecot's configuration names for mail: in namespaces, for Sieve, and in user databases."""

import re
from collections.abc import Iterable, Mapping

from hamail.machine.host import Host
from hamail.machine.run import text
from hamail.model.mailboxes import MAILBOXES, Template, template, templates
from hamail.model.reason import Reason, reason
from hamail.ocf.doveconf import Block

_ANSWERS = re.compile(r"(default|override)_fields|((userdb_)?sql_)?query|(uid|gid|home|mail_\w*path)(:default)?")
OVERRIDES = ("mail", "sieve", "namespace/")
_AUTOMATIC = [(driver, "") for driver in ("", "auto", "maildir", "mbox", "sdbox", "mdbox")]
SIEVE = "Sieve scripts"
_OF_OWNER = re.compile(r"%%|%\{owner_")  # a shared namespace shows mailboxes that are found by their owners


class Database:
    """What the settings of a userdb reveal without a lookup."""

    def __init__(self, host: Host, block: Block) -> None:
        self.driver = block.get("driver", block.name)
        values = [(key, value) for inner in block.walk() for key, value in inner.values.items()]
        answer = [f"{key}={value}" for key, value in values if _ANSWERS.fullmatch(key)]
        if self.driver == "static":
            answer.append(block.get("args"))
        elif self.driver in ("sql", "ldap") and block.get("args"):
            content = re.sub(r"\\\s*\n", " ", text(host.path(block.get("args"))))
            answer += re.findall(r"(?m)^\s*user_(?:query|attrs)\s*=(.*)$", content)[-1:] or ["home"]
        self.answer = " ".join(re.split(r"(?i)\sfrom\s", part)[0] for part in answer)
        # Only a path that begins a value counts: not '/Maildir' in CONCAT(home, '/Maildir').
        whole = re.sub(r"(?i)(concat\s*\([^,()]*),(?:[^()]|\([^()]*\))*|\|\|\s*'[^']*'", r"\1", self.answer)
        self.paths = re.findall(r"""[=:'"](/\w[^\s'",:;]*)""", whole)
        opaque = self.driver not in ("", "static", "passwd", "sql", "ldap") or bool(
            re.search(r"\s\*(\s|$)", self.answer)
        )
        self.sets_home = opaque or bool(re.search(r"(?<![/{])\bhome\b", self.answer))
        self.sets_mail = bool(re.search(r"(?<![/{])(?<!id=)\bmail(_path)?\b", self.answer))
        self.system = self.driver == "passwd" and not (self.sets_home or self.sets_mail)
        self.listed = not self.system and self.driver not in ("", "static", "prefetch")

    def advice(self, problem: str) -> Reason:
        if self.driver == "static":
            return reason("folder.no_common_home", remedy=reason("folder.use_common"))
        return reason("folder.users_unlisted", driver=self.driver, detail=problem, remedy=reason("folder.list_users"))


def user_templates(config: Block, fields: Mapping[str, str]) -> list[Template]:
    """For a user with these fields from the user database."""
    if config.modern:
        own = {key: value for key, value in fields.items() if key != "mail_location"}
    else:
        own = {"mail_location": fields.get("mail") or fields.get("mail_location") or config.get("mail_location")}
    settings = config.values | own
    spaces = [block for block in config.walk("namespace") if block.get("disabled") != "yes"]
    if not any(block.get("inbox") == "yes" for block in spaces):
        spaces.append(Block())
    found = []
    for block in (*spaces, *config.walk("protocol")):
        prefix = f"namespace/{block.name}/"
        values = block.values | {key.removeprefix(prefix): v for key, v in fields.items() if key.startswith(prefix)}
        if values.get("location"):
            values["mail_location"] = values["location"]
        if block.kind == "protocol" and not templates(values):
            continue
        merged = settings | values
        found += templates(merged)
        if not merged.get("mail_path") and merged.get("mail_location", "").partition(":")[::2] in _AUTOMATIC:
            found.append(Template("~", MAILBOXES))
    found += [template(b.get("path"), "attachments") for b in config.walk("mail_ext_attachment") if b.get("path")]
    found += _sieve(config, fields)
    return [each for each in dict.fromkeys(found) if not _OF_OWNER.search(each.path)]


def _sieve(config: Block, fields: Mapping[str, str]) -> Iterable[Template]:
    """The users' own scripts. Global ones are configuration."""
    lists = " ".join(block.get(key) for block in config.walk() for key in ("mail_plugins", "protocols"))
    if "sieve" not in lists and not any(b.get("sieve") == "yes" for b in config.walk("mail_plugins", "protocols")):
        return []
    if config.modern:
        scripts = [block for block in config.walk("sieve_script") if block.get("type", "personal") == "personal"]
        paths = [b.get("path", "~/sieve") for b in scripts if b.get("driver", "file") == "file"] or ["~/sieve"]
    else:
        plugin = next(config.walk("plugin"), Block()).values | dict(fields)
        paths = [plugin.get(key, "").removeprefix("file:").partition(";")[0] for key in ("sieve", "sieve_dir")]
        paths = [p for p in paths if p and ":" not in p and (not p.endswith(".sieve") or _per_user(p))] or ["~/sieve"]
    return [template(path, SIEVE) for path in paths]


def _per_user(path: str) -> bool:
    return path.startswith("/") and "%" in path
