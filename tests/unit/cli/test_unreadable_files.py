"""What hamailctl reports about a file that it cannot use."""

import errno

import pytest

from hamail.config.toml_reader import FILE_BYTES_MAX


@pytest.mark.parametrize("command", ["check", "apply"])
def test_a_configuration_has_one_size_limit(run, tmp_path, command):
    file = tmp_path / "cluster.toml"
    results = set()
    for size in (FILE_BYTES_MAX + 1, FILE_BYTES_MAX * 4):
        file.write_text("#" * size)
        results.add(tuple(run("config", command, str(file))))
    assert [code for code, _, _ in results] == [2]


@pytest.mark.parametrize(("number", "advises_sudo"), [(errno.EACCES, True), (errno.EIO, False)])
def test_audit_verify_advises_sudo_only_for_missing_permission(run, tmp_path, monkeypatch, number, advises_sudo):
    def fail(*_, **__):
        raise OSError(number, "unreadable")

    monkeypatch.setattr("hamail.cli.commands.audit.check", fail)
    file = tmp_path / "audit.jsonl"
    file.touch()
    code, _, err = run("audit", "verify", "--file", str(file))
    assert (code, "sudo" in err.replace(str(file), "")) == (3, advises_sudo)
