"""`hamailctl doctor` finds problems before they cause an outage, and prints them by area, each with its remedy."""

import time
from collections.abc import Mapping
from itertools import groupby
from pathlib import Path

import click
import msgspec
from msgspec import Struct

from hamail.admin.doctor import served_certificates, sites
from hamail.admin.doctor.checklist import run_checks
from hamail.admin.doctor.completeness import uninspected_nodes
from hamail.admin.doctor.dns import resolve
from hamail.admin.doctor.dns.resolve import NoNameServer, Resolver, collect_facts
from hamail.admin.doctor.local_facts import inspect_machine, try_connect
from hamail.api.client import DaemonDown
from hamail.cli.app import App, ExitCode
from hamail.cli.root_command_helpers import abort_on_bad_config
from hamail.cli.views.layout import Table, Text
from hamail.cli.views.text_formatting import pluralize
from hamail.config.cluster import load_cluster
from hamail.config.machine_checks import local_interfaces, local_node_name
from hamail.config.node_settings import DoctorConfig, load_node
from hamail.config.problem import Problem
from hamail.core.timing import timings_of
from hamail.services.base.checks import DnsFacts, Findings, Line, Verdict
from hamail.services.base.doctor_areas import AREA_TITLES, AREAS, SINGLE_SERVER_TITLES

# The categories of `doctor` checks that need DNS lookups, because they examine DNS names or service certificates.
AREAS_NEEDING_DNS = ("dns", "same")


class DoctorDocument(Struct, frozen=True, kw_only=True):
    before_start: bool
    counts: dict[str, int]
    lines: tuple[Line, ...]
    incomplete: dict[str, str] = {}  # For each node that could not be inspected completely, the reason.


def doctor(
    app: App, areas: tuple[str, ...], before_start: bool, show_all: bool, quiet: bool, nameserver: str, hostname: str,
    domains: tuple[str, ...], selectors: tuple[str, ...], no_dns: bool, cluster_file: Path, node_file: Path,
) -> None:  # fmt: skip
    if show_all and quiet:
        app.abort(ExitCode.USAGE, "--all and --quiet contradict each other; give only one")
    wanted_areas = areas or AREAS
    findings = _collect_before_start(app, cluster_file) if before_start else _collect_from_cluster(app)
    node_settings = _load_doctor_config(app, node_file)
    needs_dns = any(area in AREAS_NEEDING_DNS for area in wanted_areas)
    if needs_dns and not no_dns:
        dns_settings = DoctorConfig(
            nameserver=nameserver or node_settings.nameserver,
            hostname=hostname or node_settings.hostname,
            domains=domains or node_settings.domains,
            selectors=selectors or node_settings.selectors,
        )
        findings = _add_dns_findings(app, findings, dns_settings, serving=not before_start)
    lines = run_checks(findings, wanted_areas)
    incomplete = uninspected_nodes(findings)
    counts = {verdict.value: sum(line.verdict is verdict for line in lines) for verdict in Verdict}
    not_ok = tuple(line for line in lines if line.verdict is not Verdict.OK)
    in_json = not_ok if quiet else lines
    app.print_json(DoctorDocument(before_start=before_start, counts=counts, lines=in_json, incomplete=incomplete))
    notable = tuple(line for line in lines if line.verdict is not Verdict.OK or (line.is_advice and not quiet))
    titles = SINGLE_SERVER_TITLES if findings.spec.is_single else AREA_TITLES
    _print_areas(app, lines if show_all else notable, titles)
    if counts["ok"] and not (show_all or quiet):
        app.print("To see the checks that are ok, add --all.", "dim")
    _print_conclusion(app, counts, incomplete)
    if incomplete or any(line.verdict == "fail" for line in lines):
        raise SystemExit(int(ExitCode.FAILED))


def _collect_from_cluster(app: App) -> Findings:
    client = app.client
    try:
        status = client.status()
    except DaemonDown as error:
        app.abort(ExitCode.NOT_DONE, error.reason, hint="Without it: hamailctl doctor --before-start")
    state = client.state()
    if not state.config.revision:
        text = "the cluster has not started yet: no majority of nodes has been reached"
        app.abort(ExitCode.REFUSED, text, hint="Until then: hamailctl doctor --before-start")
    answer = client.reports()
    return Findings(
        spec=state.spec,
        timings=client.timings().timings,
        me=status.node,
        at_ms=status.at_ms,
        backup_reported=bool(state.backup_ms),
        status=status,
        situation=client.situation(),
        reports=answer.reports,
        silent=answer.silent,
    )


def _collect_before_start(app: App, cluster_file: Path) -> Findings:
    """Inspect only this machine and the configuration file, for a cluster whose hamaild does not run yet."""
    with abort_on_bad_config(app, f"{cluster_file} cannot be used"):
        spec, _ = load_cluster(cluster_file)
    me = local_node_name(spec, local_interfaces())
    with app.waiting_for("the inspection of this machine"):
        report = inspect_machine(spec) if me is not None else None
    silent = {name: "before the start, each node only checks itself: run this on the others too" for name in spec.nodes}
    return Findings(
        spec=spec,
        timings=timings_of(spec),
        me=me,
        at_ms=time.time_ns() // 1_000_000,
        before_start=True,
        reports={me: report} if me is not None and report is not None else {},
        silent=silent,
        reach={name: try_connect(node.address, node.port) for name, node in spec.nodes.items() if name != me},
    )


def _load_doctor_config(app: App, node_file: Path) -> DoctorConfig:
    """Return the `[doctor]` table of node.toml, or the defaults on a machine that is not a node."""
    if not node_file.exists():
        return DoctorConfig()
    warnings: list[Problem] = []
    with abort_on_bad_config(app, f"{node_file} cannot be used"):
        node = load_node(node_file, warnings)
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)
    return node.doctor


def _add_dns_findings(app: App, findings: Findings, dns_settings: DoctorConfig, *, serving: bool) -> Findings:
    address, _, port = dns_settings.nameserver.partition("#")
    try:
        resolver = Resolver(address, int(port or 53))
    except NoNameServer as error:
        return msgspec.structs.replace(findings, dns=DnsFacts(hostname="", down=str(error)))
    except ValueError as error:
        app.abort(ExitCode.USAGE, f"--nameserver {dns_settings.nameserver}: {error}")
    hostname = dns_settings.hostname or resolve.mail_hostname(findings)
    domains = dns_settings.domains or resolve.mail_domains(findings)
    selectors = resolve.dkim_selectors(findings, dns_settings.selectors, domains)
    facts = collect_facts(resolver, hostname, domains, findings.client_addresses(), selectors)
    facts = sites.with_primaries(findings, facts, resolver)
    certificates = served_certificates.fetch_all(findings) if serving else {}
    return msgspec.structs.replace(findings, dns=facts, served=certificates)


def _print_areas(app: App, lines: tuple[Line, ...], titles: Mapping[str, str]) -> None:
    for area, of_area in groupby(lines, key=lambda line: line.area):
        app.print_blocks(Text(titles[area], "bold"), _results_table(_merge_equal_messages(list(of_area))), Text())


def _print_conclusion(app: App, counts: Mapping[str, int], incomplete: Mapping[str, str]) -> None:
    for node, why in incomplete.items():
        app.print_blocks(Text(f"{node} was not fully checked: {why}", "bold red"))
    app.print_blocks(_summary_line(counts, list(incomplete)))


VERDICT_STYLES = {Verdict.OK: "green", Verdict.WARN: "yellow", Verdict.FAIL: "bold red", Verdict.UNKNOWN: "cyan"}
VERDICT_LABELS = {Verdict.OK: "ok", Verdict.WARN: "warn", Verdict.FAIL: "FAIL", Verdict.UNKNOWN: "unknown"}


def _merge_equal_messages(lines: list[Line]) -> list[Line]:
    """Merge the results that have the same message into one line that lists all their subjects."""
    lines_by_message: dict[tuple[Verdict, str, str], list[Line]] = {}
    for line in lines:
        lines_by_message.setdefault((line.verdict, line.reason, line.remedy), []).append(line)
    return [
        msgspec.structs.replace(same[0], subject=", ".join(dict.fromkeys(line.subject for line in same)))
        for same in lines_by_message.values()
    ]


def _results_table(lines: list[Line]) -> Table:
    table = Table(wrapped=(1,), indent=2)
    for line in lines:
        text = Text()
        text.append(f"{line.subject}: ", style="bold" if line.verdict is Verdict.FAIL else "")
        text.append(line.reason, style="dim" if line.verdict is Verdict.OK and not line.is_advice else "")
        if line.remedy:
            text.append(f"\n→ {line.remedy}", style="italic")
        label = "advice" if line.is_advice else VERDICT_LABELS[line.verdict]
        table.add_row(Text(f"{label:7}", style=VERDICT_STYLES[line.verdict]), text)
    return table


def _summary_line(counts: Mapping[str, int], uninspected: list[str]) -> Text:
    fails = counts["fail"]
    warns = counts["warn"]
    unknowns = counts["unknown"]
    rest = f"{counts['ok']} ok, {pluralize(warns, 'warning')}, {unknowns} unknown"
    if uninspected:
        so_far = f"{pluralize(fails, 'failure')}, {rest}"
        return Text(
            f"Incomplete: run doctor again when {' and '.join(uninspected)} can be checked. {so_far}.", "bold red"
        )
    if fails:
        effect = "this will not work when it is needed" if fails == 1 else "these will not work when they are needed"
        return Text(f"{pluralize(fails, 'failure')}: {effect}. {rest}.", style="bold red")
    return Text(f"No failure. {rest}.", style="yellow" if warns else "green")
