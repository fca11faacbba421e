"""Which cron jobs and timers count as using the mail."""

import pytest

from hamail.services.job import cron
from hamail.system.host import Host, is_below, is_below_any

TIMER = {"etc/systemd/system/timers.target.wants/a.timer": "", "etc/systemd/system/a.timer": "Unit=b.service"}
SERVICE = "etc/systemd/system/b.service"
NIGHTLY = "0 3 * * * root "
USE_MAIL = [
    {"etc/crontab": NIGHTLY + "rsync -a --delete /srv/mail/ /backup"},
    {"etc/cron.d/a": NIGHTLY + "find '/var/vmail/Jörg M' -delete"},
    {"etc/cron.d/a": NIGHTLY + "mountpoint -q /var/vmail && doveadm purge -A"},
    {"etc/cron.d/a": NIGHTLY + "tar cf /backup/all.tar /srv"},
    {"etc/cron.d/a": f"{NIGHTLY}hamailctl is-active && mailq\n@daily root /usr/bin/doveadm purge -A"},
    {"var/spool/cron/crontabs/anna.b": "@hourly sa-learn ~/Maildir/.Junk"},
    {"etc/cron.weekly/a": "#!/bin/sh\n# hamailctl is-active\npostsuper -d ALL"},
    {"etc/crontab": NIGHTLY + "a", "usr/local/bin/a": "#!/bin/sh\n/opt/b", "opt/b": "#!/bin/sh\nD=/var/vmail"},
    TIMER | {SERVICE: "ExecStart=-/usr/sbin/postqueue -f"},
]
HARMLESS = [
    {"etc/crontab": f"MAILTO=/srv/mail\n# {NIGHTLY}doveadm purge\n{NIGHTLY}cd / && ls /srv /srv/mailman"},
    {"etc/cron.d/a.dpkg-old": NIGHTLY + "doveadm purge -A"},
    {"etc/cron.d/a": NIGHTLY + "certbot renew --deploy-hook 'doveadm reload'"},
    {"etc/crontab": NIGHTLY + "/opt/a", "opt/a": "#!/bin/sh\nhamailctl is-active || exit\ndoveadm purge -A"},
    {"etc/crontab": NIGHTLY + "/opt/a", "opt/a": "#!/bin/sh\n/opt/a"},
    {"etc/cron.d/a": NIGHTLY + "mountpoint -q /srv/mail && doveadm purge -A"},
    {SERVICE: "ExecStart=doveadm purge -A"},
    TIMER | {SERVICE: "ExecStart=doveadm purge -A", f"{SERVICE}.d/a.conf": "ExecCondition=hamailctl is-active"},
]


@pytest.mark.parametrize(("files", "count"), [(one, 1) for one in USE_MAIL] + [(one, 0) for one in HARMLESS])
def test_only_unguarded_jobs_that_use_the_mail_are_named(tmp_path, files, count):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    assert len(cron.unguarded_jobs(Host(root=tmp_path), ["/srv/mail"], ["/var/vmail"])) == count


def test_the_work_does_not_grow_with_the_mail_folders_or_with_the_words_of_a_script(tmp_path, monkeypatch):
    resolved = []
    monkeypatch.setattr(Host, "real_path", lambda _, name: resolved.append(name) or name)
    (tmp_path / "etc/cron.daily").mkdir(parents=True)

    def work_for(count: int) -> int:
        resolved.clear()
        (tmp_path / "etc/cron.daily/a").write_text(" ".join(["/opt/a", *(f"word{n}" for n in range(count))]))
        folders = [f"/home/user{n}/Maildir" for n in range(count)]
        assert not cron.unguarded_jobs(Host(root=tmp_path), ["/srv/mail"], folders)
        return len(resolved)

    assert work_for(200) == work_for(2)


@pytest.mark.parametrize("path", ["/", "/srv", "/srv/mail", "/srv/mail/", "/srv/mail/a/b", "/srv/mailman", "srv"])
@pytest.mark.parametrize("folder", ["/", "/srv/mail", "/srv/mail/", "/srv/mail/a/b/c", "/var"])
def test_a_set_of_folders_holds_the_same_paths_as_each_of_them(path, folder):
    assert is_below_any(path, {folder, "/opt"}) == is_below(path, folder)
