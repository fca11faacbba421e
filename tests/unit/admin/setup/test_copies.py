"""DRBD and databases in the switch to a pair, on the way back, and when the pair is given up."""

import itertools
import shutil
from ipaddress import ip_interface
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamail.admin import local_databases
from hamail.admin.leaving import boot_plan, replication
from hamail.admin.setup import init
from hamail.admin.setup.migration.progress_record import Phase
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.join_disk import DrbdDiskChooser
from hamail.cli.app import App
from hamail.cli.procedures import Terminal
from hamail.cli.setup.output_and_prompts import show_protection
from hamail.config.cluster import parse_cluster
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.services.drbd import setup as drbd_setup
from hamail.services.drbd.setup import BackingDiskPlan, NewResource
from hamail.system.errors import SetupError
from hamail.system.programs import Result
from tests.unit.admin.setup.copies_kit import FILE, MARIADB, MIB, NODES, VERSION, WithCopies
from tests.unit.admin.setup.kit import DEVICE, Bench, answers, layout
from tests.unit.admin.setup.migration_kit import UNITS, Killed, Server, write


def fresh(server: Server, monkeypatch: pytest.MonkeyPatch) -> WithCopies:
    shutil.rmtree(server.root)
    made = WithCopies(server.root)
    monkeypatch.setattr(local_databases, "preparation_for", lambda _: made)
    monkeypatch.setattr("hamail.admin.node_provisioning.start_units", lambda *_: None)
    return made


def test_the_first_copy_is_good_and_down_at_the_hand_over(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    server = fresh(server, monkeypatch)
    server.switch()
    assert (server.meta_data, server.up, server.replicating) == ("good", False, True)
    assert (server.root / FILE).stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
def test_a_switch_that_is_cut_off_or_fails_leads_back(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    for steps in itertools.count(1):
        server, uncut = fresh(server, monkeypatch), True
        try:
            server.switch(steps)
        except Killed:
            uncut = False
        server.steps_left = -1
        assert server.recover() is Phase.COPYING
        server.assert_as_before()
        assert (server.meta_data, server.up, server.replicating) == ("", False, False)
        assert not (server.root / FILE).exists()
        if uncut:
            break


def test_mail_comes_back_although_a_database_cannot_be_taken_back(server, monkeypatch, expect_message) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise SetupError("it does not start")

    server = fresh(server, monkeypatch)
    with monkeypatch.context() as broken:
        broken.setattr(server, "prepare", refuse)
        broken.setattr(server, "undo", refuse)
        with pytest.raises(SetupError):
            server.switch()
        with pytest.raises(SetupError) as told:
            server.recover()
        expect_message(told.value)
    assert told.value.reasons == ("it does not start",)
    assert server.units >= UNITS
    assert server.recover() is Phase.COPYING
    server.assert_as_before()


def test_a_resource_file_that_drbd_rejects_is_removed_and_its_secret_not_shown(
    server, monkeypatch, expect_message
) -> None:
    usual = WithCopies.answer

    def answer(self, words):
        if words[0] == "drbdadm" and (self.root / FILE).exists():
            return Result(words[0], 10, b"", 'conflict near shared-secret "c0ffee";')
        return usual(self, words)

    monkeypatch.setattr(WithCopies, "answer", answer)
    server = fresh(server, monkeypatch)
    with pytest.raises(SetupError) as told:
        server.switch()
    expect_message(told.value)
    assert "c0ffee" not in told.value.reason
    assert server.recover() is Phase.COPYING
    server.assert_as_before()


def test_meta_data_never_goes_into_a_file_system(
    server: Server, monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    server = fresh(server, monkeypatch)
    with pytest.raises(SetupError) as raised:
        server.switch(size=MIB - 4096)
    expect_message(raised.value)
    assert not server.meta_data


@pytest.fixture
def ready(bench: Bench) -> Bench:
    """DRBD is installed and has another resource, and the disk is empty."""
    bench.programs |= {"drbdadm", "mkfs.ext4"}
    other = "resource mail { device /dev/drbd0 minor 0; on a { address ipv4 10.0.0.1:7790; } }"
    write(bench.root / VERSION, "8.4.11\n")
    bench.said = {("drbdadm", "dump"): (0, other), ("wipefs",): (0, "")}
    with bench.path(DEVICE).open("wb") as disk:
        disk.truncate(32 * MIB)
    return bench


def planned(bench: Bench) -> ClusterSpec:
    given = answers(bench.root, nodes=dict(reversed(NODES.items())), drbd=True, databases=(MARIADB,))
    return parse_cluster(init.plan_init(given, bench, layout(bench.root)).configuration, "cluster.toml")


def test_the_configuration_has_this_server_first_and_mail_on_top(ready: Bench) -> None:
    group = planned(ready).groups["mail"]
    found = {resource.name: resource for resource in group.resources}
    assert group.nodes == ("n1", "n2")
    assert found["disk"].parameters == {"resource": "mail2", "device": "/dev/drbd2"}
    assert (found["storage"].parameters["device"], found["storage"].after) == ("/dev/drbd2", ("disk",))
    assert set(found["postfix"].after) == set(found["dovecot"].after) == {"storage", "mariadb"}


@pytest.mark.parametrize(
    ("changes", "requires", "remarks"),
    [
        ({}, "copies", 0),
        ({"fences": ()}, "copies", 0),
        ({"fences": (), "watchdog": "", "virtual": True}, "copies", 1),
        ({"fences": (), "unsafe_reason": "a test"}, "fencing", 3),
        ({"drbd": False}, "fencing", 0),
        ({"drbd": False, "fences": (), "unsafe_reason": "a test"}, "fencing", 3),
    ],
)
def test_drbd_needs_no_fence_device(ready: Bench, changes: dict, requires: str, remarks: int, screen) -> None:
    given = answers(ready.root, **{"drbd": True} | changes)
    usual = init.plan_init(answers(ready.root, drbd=True), ready, layout(ready.root)).remarks
    if not given.drbd:
        ready.said["blkid",] = (0, "ext4\n")
    plan = init.plan_init(given, ready, layout(ready.root))
    further = [remark for remark in plan.remarks if remark not in usual]
    assert (plan.spec.groups["mail"].requires, len(further)) == (requires, remarks)
    with CliRunner().isolation() as streams:
        show_protection(App("/nowhere"), given, plan.spec)
        screen(requires, streams[0].getvalue().decode(), *further)


def disk_chooser(machine: Bench, choices: SetupChoices) -> DrbdDiskChooser:
    console = Terminal(App("/nowhere"))
    return DrbdDiskChooser(
        machine=machine, console=console, dialogue=None, choices=choices, device=DEVICE, meta_device=""
    )


@pytest.mark.parametrize("encrypted", [False, True])
def test_a_public_path_gets_a_tunnel_unless_it_is_encrypted(ready: Bench, encrypted: bool) -> None:
    """The addresses are only compared; nothing is sent to them."""
    ready.here["link0"] = (ip_interface("11.0.0.1/24"),)
    write(ready.root / "sys/class/net/link0/uevent", "DEVTYPE=wireguard\n" if encrypted else "")
    given = answers(ready.root, drbd=True, nodes={"n1": "11.0.0.1", "n2": "11.0.0.2"}, vips=("11.0.0.9/32",))
    ready.programs.add("wireguard-go")
    plan = init.plan_init(given, ready, layout(ready.root))
    assert plan.drbd.nodes == (given.nodes if encrypted else {"n1": "10.74.60.1", "n2": "10.74.60.2"})
    assert (plan.tunnel is None) == encrypted


@pytest.mark.parametrize(
    ("command", "answer"),
    [
        (("systemctl", "is-enabled", "--quiet", "drbd.service"), ""),
        (("wipefs",), "drbd\next4\n"),
        (("wipefs",), "gpt\nPMBR\n"),
    ],
)
def test_what_keeps_drbd_from_being_set_up(ready: Bench, command: tuple, answer: str, expect_message) -> None:
    ready.said[command] = (0, answer)
    with pytest.raises(SetupError) as raised:
        planned(ready)
    expect_message(raised.value)


def test_a_missing_module_and_missing_programs_are_named(ready: Bench, expect_message) -> None:
    (ready.root / VERSION).unlink()
    with pytest.raises(SetupError) as raised:
        planned(ready)
    expect_message(raised.value)
    ready.programs.clear()
    with pytest.raises(SetupError) as refused:
        planned(ready)
    expect_message(refused.value)
    assert "apt install drbd-utils" in refused.value.hint


@pytest.mark.parametrize(
    ("asking", "typed", "option", "taken"),
    [(False, "", False, False), (False, "", True, True), (True, "y", False, False), (True, "overwrite", False, True)],
)
def test_a_used_disk_needs_the_explicit_word(
    ready: Bench, asking: bool, typed: str, option: bool, taken: bool, expect_message
) -> None:
    spec = planned(ready)
    ready.said[("wipefs",)] = (0, "ext4\n")
    mirror = next(resource for resource in spec.groups["mail"].resources if resource.name == "disk")
    setup = SimpleNamespace(mirror=mirror, storage=object(), spec=spec, mail_folders=SimpleNamespace(disk_bytes=MIB))
    chooser = disk_chooser(ready, SetupChoices(interactive=asking, overwrite=option))
    with CliRunner().isolation(input=f"{typed}\n"):
        if taken:
            assert chooser.choose(setup).disk.erase == {DEVICE: "ext4"}
        else:
            with pytest.raises(SetupError) as raised:
                chooser.choose(setup)
            expect_message(raised.value, "ext4")


@pytest.mark.parametrize(("signatures", "disk_bytes"), [("drbd ext4", MIB), ("", 0)])
def test_no_word_gives_join_a_disk_that_it_would_ruin(ready: Bench, signatures, disk_bytes, expect_message) -> None:
    spec = planned(ready)
    ready.said[("wipefs",)] = (0, signatures)
    mirror = next(resource for resource in spec.groups["mail"].resources if resource.name == "disk")
    setup = SimpleNamespace(
        mirror=mirror, storage=object(), spec=spec, mail_folders=SimpleNamespace(disk_bytes=disk_bytes)
    )
    with pytest.raises(SetupError) as raised:
        disk_chooser(ready, SetupChoices(overwrite=True)).choose(setup)
    expect_message(raised.value)


def test_a_resource_that_only_has_the_same_name_is_not_adopted(ready: Bench, expect_message) -> None:
    with pytest.raises(SetupError) as raised:
        drbd_setup.require_matching_resource(ready, "mail", "/dev/drbd0")
    expect_message(raised.value)
    ours = NewResource(disk=BackingDiskPlan(device=DEVICE, size=MIB), resource="mail", device="/dev/drbd0", nodes=NODES)
    ready.said[("drbdadm", "dump")] = (0, drbd_setup.resource_file_text(ours, 8, ""))
    drbd_setup.require_matching_resource(ready, "mail", "/dev/drbd0")


def test_the_server_that_stays_boots_without_drbd(
    ready: Bench, monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    group, undone = planned(ready).groups["mail"], []
    group = replace(group, resources=tuple(r for r in group.resources if r.name not in ("vip", "postfix")))
    monkeypatch.setattr(
        local_databases, "preparation_for", lambda _: SimpleNamespace(undo=undone.append, unit=lambda _: "db")
    )
    write(ready.root / "proc/self/mountinfo", "30 1 147:2 / /srv/mail rw - ext4 /dev/drbd2 rw\n")
    ready.said |= {("drbdadm",): (0, ""), ("drbdadm", "sh-ll-dev"): (0, f"{DEVICE}\n")}
    write(file := ready.root / "etc/drbd.d/both.res", "resource mail2 { }\nresource other { }")
    with pytest.raises(SetupError) as raised:
        replication.find_replicated_data([group], "n1", ready)
    expect_message(raised.value)
    write(file, "resource mail2 { }")
    found = replication.find_replicated_data([group], "n1", ready)
    plan = boot_plan.plan_boot([group], ready, found)
    assert plan.disks[0].fstab.startswith(f"{DEVICE} /srv/mail ") and plan.units == ["dovecot.service"]
    assert "After=db\n" in plan.files["/etc/systemd/system/dovecot.service.d/one-server.conf"]
    replication.end_on_remaining_server(ready, found)
    assert [words[1] for words in ready.ran[-2:]] == ["disconnect", "resume-io"] and undone == [{}]
    assert not file.exists()


@pytest.mark.parametrize("option", ["postgresql", "mariadb", "db2"])
def test_the_option_names_one_running_database(monkeypatch: pytest.MonkeyPatch, option: str, expect_message) -> None:
    here = {"postgresql": [{"cluster": "15/a"}, {"cluster": "15/b"}], "mariadb": []}
    monkeypatch.setattr(local_databases, "preparation_for", lambda kind: SimpleNamespace(found=lambda: here[kind]))
    assert local_databases.selected_databases(["postgresql:15/b"])[0].name == "postgresql-2"
    with pytest.raises(SetupError) as raised:
        local_databases.selected_databases([option])
    expect_message(raised.value)


def test_init_refuses_until_a_mirror_of_the_whole_server_has_a_guard(ready: Bench) -> None:
    given = answers(ready.root, drbd=True)
    write(ready.root / "etc/cron.d/mirror", "0 3 * * * root rsync -a --delete / nas:server/\n")
    with pytest.raises(SetupError) as refusal:
        init.plan_init(given, ready, layout(ready.root))
    assert "/etc/cron.d/mirror" in refusal.value.reasons[0]
    write(ready.root / "etc/cron.d/mirror", "0 3 * * * root hamailctl is-active && rsync -a --delete / nas:server/\n")
    assert init.plan_init(given, ready, layout(ready.root)).node == "n1"
