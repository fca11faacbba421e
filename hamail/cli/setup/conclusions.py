"""Print the results of `init` and `join`, and end with their exit codes."""

from hamail.admin.setup.new_node.results import CancelResult, InitDocument, JoinDocument, SetupResult
from hamail.admin.setup.new_node.unattended import LoadedFile
from hamail.cli.app import App, ExitCode
from hamail.system.text.shell import shell_words


def print_setup_result(app: App, result: SetupResult) -> None:
    """Print the next steps after a set-up, or end with an error if the node does not work yet."""
    document = result.document
    start_command = f"systemctl enable --now {shell_words(*result.units)}"
    _end_if_json(app, document)
    if document.problems:
        next_command = "hamailctl test mail" if result.daemon_runs else start_command
        hint = f"See: hamailctl status. Then: {next_command}"
        app.abort(ExitCode.FAILED, "it is set up, but does not work yet", document.problems, hint=hint)
    where = "here" if isinstance(document, InitDocument) else "on the first server"
    app.print(f"\nWhen all nodes have joined, finish the set-up {where}: hamailctl protect")
    app.print(f"\nTo start it: {start_command}" if result.starts_later else "\nSee: hamailctl status", "bold")


def print_single_result(app: App, result: SetupResult) -> None:
    """Print the next step after `init --single`, or end with an error if the test mail has failed."""
    _end_if_json(app, result.document)
    if result.document.problems:
        hint = "See: hamailctl status. Then: hamailctl test mail"
        app.abort(ExitCode.FAILED, "hamail is set up, but mail does not work", result.document.problems, hint=hint)
    app.print(f"{result.document.node} is set up.", "bold green")
    app.print("\nNow set up alerts and backups: hamailctl protect", "bold")


def print_unattended_result(app: App, result: SetupResult, file: LoadedFile) -> None:
    """Print the result of a run with --answers, which may have found nothing to change."""
    document = result.document
    if document.changed:
        print_setup_result(app, result)
        return
    _end_if_json(app, document)
    app.print(f"{document.node} is already set up as described in {file.path}. Nothing was changed.", "bold green")
    if isinstance(document, InitDocument) and document.waiting:
        for name in document.waiting:
            app.print(f"{name} has not joined yet. For its token: hamailctl token create --node {name}")
    if document.problems:
        app.abort(ExitCode.FAILED, document.problems[0])


def _end_if_json(app: App, document: InitDocument | JoinDocument) -> None:
    if app.json:
        app.print_json(document)
        raise SystemExit(int(ExitCode.FAILED if document.problems else ExitCode.DONE))


def print_cancel_result(app: App, result: CancelResult) -> None:
    app.print_json(InitDocument(result="cancelled", node=result.node, join={}, problems=(), configuration=""))
    app.print(f"Cancelled. {result.server_state}", "bold green")
    for name in result.joined:
        app.print(
            f"On {name}: systemctl disable --now {shell_words(*result.units)}; rm -r /etc/hamail/* /var/lib/hamail/*"
        )


def print_checked_file(app: App, file: LoadedFile) -> None:
    """Print a summary of a valid answer file, for `init --check`."""
    answers = file.answers
    app.print_json(
        InitDocument(result="checked", changed=False, node=answers.first, join={}, problems=(), configuration="")
    )
    app.print(f"{file.path} can be used. Disks and secret files were not checked.", "bold green")
    if len(answers.addresses(witness=True)) > 1:
        app.print("It only fits an existing cluster: init sets up exactly one witness.", "yellow")
    app.print(f"Cluster {answers.cluster}, floating address {' and '.join(answers.vip) or 'none'}")
    for name, node in answers.nodes.items():
        command = "init" if name == answers.first else "join"
        device, _ = answers.node_disks(name)
        role = "witness" if node.witness else f"mail on {device}"
        allowed = f"; allowed: {', '.join(node.consents)}" if node.consents else ""
        app.print(f"  {name} ({node.address}): {command}, {role}{allowed}")
    for fence in answers.fencing:
        plugs = ", ".join(f"{name} on {' and '.join(plugs)}" for name, plugs in fence.targets.items())
        app.print(f"  fence device {fence.name} ({fence.agent}): {plugs}")
    if answers.probe_user:
        app.print(f"  test account {answers.probe_user}: {answers.probe_address or 'logins only'}")
