"""The subcommands of `quorumlog cluster`: their arguments, help and dispatch."""

import argparse
import contextlib
import os
import re
import signal
import textwrap
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from quorumlog_cli.cluster import faults, operations
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.numbering import SIZE_MAX
from quorumlog_cli.cluster.record import (
    Cluster,
    Settings,
    load,
    locked,
    numbers,
    program_name,
    read_settings,
    resolve_node,
)
from quorumlog_cli.commands.demo import DEMOS
from quorumlog_cli.console import hints
from quorumlog_cli.console.arguments import count
from quorumlog_cli.console.command_names import COMMAND_NAMES
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.login import add_login_options, credentials, login_arguments
from quorumlog_cli.console.output import FORMATS, Output, OutputError
from quorumlog_cli.console.runner import report_output_failure
from quorumlog_cli.console.typos import did_you_mean

_WIDTH: Final = 110
_INDENT: Final = 23
_HELP_WORDS: Final = ("help", "-h", "--help")
_WRAPPERS: Final = ("ctl", "demo", "bench")
"""The subcommands that forward all their arguments to `quorumlog`."""


class Command(NamedTuple):
    usage: str
    """The argument synopsis. `run` receives NODE, FROM and TO as nodes, and other arguments as text."""
    help: str
    run: Callable[..., int | None]
    """The handler. It takes the cluster, output and arguments, and returns the exit status (None for 0)."""
    is_mutating: bool = True
    """Whether the command modifies the cluster, and therefore holds the cluster's lock."""
    needs_login: bool = False
    """Whether the command needs credentials when authentication is enabled."""
    int_options: tuple[str, ...] = ()
    """The integer options. `run` receives them as keyword arguments."""

    def read(self, name: str, given: Sequence[str], cluster: Cluster) -> list[Any]:
        """Return the arguments for `run`. Raises UsageError, and ClusterError if there is no leader."""
        parameters = self.usage.split()
        required_count = sum(parameter == parameter.strip("[]") for parameter in parameters)
        if not given and parameters[:1] == ["NODE"]:
            raise UsageError(f"which node? Pass its number ({numbers(cluster)}) or `leader`")
        if not required_count <= len(given) <= len(parameters) and "..." not in self.usage:
            raise UsageError(f"{name} takes {_USAGE_HINTS.get(self.usage, self.usage)}")
        return [
            read(word, cluster) if (read := _PARSERS.get(parameter.strip("[]"))) else word
            for parameter, word in zip([*parameters, *[""] * len(given)], given, strict=False)
        ]


def _parse_size(word: str, _: Cluster) -> int:
    if not re.fullmatch(f"[1-{SIZE_MAX}]", word):
        raise UsageError(f"a cluster has 1 to {SIZE_MAX} nodes, not {word!r}")
    return int(word)


def _check_backup_path(path: str, _: Cluster) -> str:
    from quorumlog_cli.commands.backup_file import check_backup

    check_backup(path)
    return path


_PARSERS: Final[Mapping[str, Callable[[str, Cluster], Any]]] = {
    "N": _parse_size,
    "FILE": _check_backup_path,
    "NODE": resolve_node,
    "FROM": resolve_node,
    "TO": resolve_node,
}

_USAGE_HINTS: Final = {
    "": "no arguments",
    "[N]": "one number",
    "FILE [N]": "a backup file, and optionally the number of nodes (default: 3)",
    "NODE": "one node number",
    "[NODE]": "one node number, or none",
    "GROUPS": 'GROUPS, e.g. "1|2,3"',
    "[--learner]": "only --learner",
    "[-o json]": "only -o json",
}
"""Hints for users who gave too many arguments, or too few."""


def _status(cluster: Cluster, output: Output, *options: str) -> int:
    if options:
        chosen = re.fullmatch(f"(?:-[ow]|--output|--write-out)[ =]?({'|'.join(FORMATS)})", " ".join(options))
        if chosen is None:
            raise UsageError("status takes only -o json")
        output.format = chosen[1]
    return operations.status(cluster, output)


def _kill(_: Cluster, output: Output, node: Node) -> None:
    operations.send_signal(output, node, signal.SIGKILL, "stopped")


def _pause(_: Cluster, output: Output, node: Node) -> None:
    operations.send_signal(output, node, signal.SIGSTOP, "paused")


def _resume(cluster: Cluster, output: Output, node: Node | None = None) -> None:
    paused = [target for target in cluster.nodes if target.state == "paused"]
    for target in paused if node is None else [node]:
        operations.send_signal(output, target, signal.SIGCONT, "running")
    if node is None and not paused:
        output.line("no node is paused")
    elif node is not None and paused and node not in paused:  # e.g. the leader changed after `pause leader`
        output.line(f"still paused: {' '.join(target.name for target in paused)}")


def _logs(_: Cluster, __: Output, node: Node, *options: str) -> None:
    if options and not options[0].startswith("-"):
        raise UsageError("logs takes one node number, followed by options for tail")
    if not node.log.exists():
        raise ClusterError(f"{node.name} was never started")
    os.execvp("tail", ["tail", "-n", "50", *options, str(node.log)])  # noqa: S606, S607 (no shell)


def _ctl(cluster: Cluster, _: Output, *arguments: str) -> int:
    from quorumlog_cli.main import main  # imported late: `main` imports this module

    os.environ["QUORUMLOG_ENDPOINTS"] = ",".join(node.client_url for node in cluster.nodes)
    os.environ["QUORUMLOG_COORDINATOR"] = ",".join(node.coordinator_url for node in cluster.nodes)
    with hints.CLUSTER_PROGRAM.set(cluster.program):
        return main(arguments)


def _forward(name: str) -> Callable[..., int]:
    def run(_: Cluster, __: Output, *arguments: str) -> int:
        from quorumlog_cli.main import main

        return main([name, *arguments])

    return run


def _ui(cluster: Cluster, output: Output, size: int | None = None) -> None:
    import asyncio

    from quorumlog_cli.ui.server import serve

    def announce(address: str) -> None:
        output.line(f"The live view is at {address}")
        output.line(f"Press Ctrl-C to quit. The nodes keep running until `{cluster.program} stop`.")
        output.flush()

    with locked(cluster.directory):
        current = load(Settings(cluster.directory, cluster.port, cluster.coordinator_port, cluster.program))
        # Leave killed or paused nodes alone: the view is meant to show them.
        if size not in (None, len(current.numbers)) or all(node.state == "stopped" for node in current.nodes):
            operations.start_nodes(current, output, size)
        else:
            operations.warn_if_stale(current)
    current.login = cluster.login
    asyncio.run(serve(current, announce))


def _inject(make: Callable[..., faults.Requests]) -> Callable[..., int]:
    def run(cluster: Cluster, output: Output, *arguments: Any) -> int:
        return faults.send_and_report(make(cluster, *arguments), output, cluster.name)

    return run


def _partition(cluster: Cluster, output: Output, text: str) -> int:
    groups = faults.parse_groups(text, cluster)
    words = " | ".join(" ".join(node.name for node in group) for group in groups)
    requests = faults.partition(groups)
    return faults.send_and_report(requests, output, cluster.name, first_line=f"cut: {words}")


COMMANDS: Final[Mapping[str, Command]] = {
    "start": Command(
        "[N]",
        f"start a cluster of N nodes (1 to {SIZE_MAX}; 3 by default; 1 is enough to develop with), and wait "
        "until all of them serve requests. On an existing cluster: start stopped nodes, resume paused ones",
        operations.start,
    ),
    "restore": Command(
        "FILE [N]",
        "start a new cluster of N nodes (3 by default) from a backup that `snapshot save` wrote. The "
        "revision is raised beyond those of the old cluster, unless you pass --bump-revision 0",
        operations.restore,
        int_options=("--bump-revision",),
    ),
    "status": Command(
        "[-o json]",
        "show the nodes as a table, or as JSON; exit status 1 unless all of them are running",
        _status,
        is_mutating=False,
    ),
    "ui": Command(
        "[N]",
        "serve a live view of the nodes, their links and their logs, in which you can put, get and inject "
        "faults. It prints its address, and runs until Ctrl-C. If no node is running, it starts N first",
        _ui,
        is_mutating=False,
        needs_login=True,
    ),
    "stop": Command("[NODE]", "stop a node cleanly (SIGTERM), or all nodes", operations.stop),
    "kill": Command("NODE", "kill a node (SIGKILL)", _kill),
    "pause": Command("NODE", "freeze a node (SIGSTOP)", _pause),
    "resume": Command("[NODE]", "resume a paused node (SIGCONT), or all paused nodes", _resume),
    "restart": Command(
        "NODE",
        "stop a node if it is running, start it, and wait until it serves requests",
        operations.restart,
        needs_login=True,
    ),
    "logs": Command(
        "NODE [-f] ...",
        "show the end of a node's log; -f follows it (tail gets all further options)",
        _logs,
        is_mutating=False,
    ),
    "partition": Command(
        "GROUPS",
        'partition the network into groups of nodes: "1|2,3" cuts n1 off from n2 and n3. Nodes that are '
        "not named form one more group. Clients still reach every node. Replaces any earlier partition",
        _partition,
    ),
    "isolate": Command("NODE", "cut a node off from all others", _inject(faults.isolate)),
    "cut": Command(
        "FROM TO", "drop the messages from node FROM to node TO, in that direction only", _inject(faults.cut)
    ),
    "slow": Command(
        "NODE MS",
        "delay all messages to and from a node by MS milliseconds (0 to 60000, e.g. 100 or 100ms); 0 removes "
        "the delay",
        _inject(faults.slow),
    ),
    "flaky": Command(
        "NODE PERCENT",
        "drop a random PERCENT of the messages to and from a node (0 to 100, e.g. 5 or 5%); 0 removes the "
        "loss",
        _inject(faults.flaky),
    ),
    "heal": Command("", "remove all partitions, delays and message loss", _inject(faults.heal)),
    "faults": Command(
        "",
        "show the active network faults. A node forgets its own when it stops",
        _inject(faults.show),
        is_mutating=False,
    ),
    "compact-logs": Command(
        "",
        "make the running nodes drop all applied entries from their Raft logs now. A node that has missed "
        "some then catches up from a snapshot. Keys and their history stay",
        faults.compact_logs,
    ),
    "add": Command(
        "[--learner]",
        "add a node and start it. It becomes a voter once it has caught up; with --learner it stays a "
        "non-voting learner",
        operations.add,
        needs_login=True,
    ),
    "remove": Command(
        "NODE",
        "remove a node from the cluster and delete its data; its log file is kept",
        operations.remove,
        needs_login=True,
    ),
    "replace": Command(
        "NODE",
        "replace a node with a new, empty member at the same addresses, as after the loss of its disk. The "
        "other nodes must form a majority",
        operations.replace,
        needs_login=True,
    ),
    "wipe": Command(
        "[NODE]",
        "kill all nodes and delete the cluster with all its data; or delete the data of one node, which must "
        "be stopped",
        operations.wipe,
    ),
    "ctl": Command(
        "ARGS...",
        "run `quorumlog ARGS...` against this cluster: it tries the nodes in order, unless --endpoints names "
        "one",
        _ctl,
        is_mutating=False,
    ),
    "demo": Command(
        "NAME...",
        f"show what clients see during a failure. NAME is one of {', '.join(DEMOS)}. A demo does not touch "
        "this cluster, and takes less than a minute",
        _forward("demo"),
        is_mutating=False,
    ),
    "bench": Command(
        "[OPTIONS...]",
        "measure throughput and latency, and print a table. The benchmark starts a temporary cluster of its "
        "own, and takes under a minute; `bench --help` lists its options",
        _forward("bench"),
        is_mutating=False,
    ),
}

HELP: Final = """\
usage: {program} COMMAND

Start, stop and break a cluster of nodes on this machine.

{commands}

NODE, FROM and TO are numbers (2), names (n2) or `leader`.

If authentication is on, add, remove and replace need `--user root`, ui needs a user who may read all keys,
and ctl any suitable --user. The password comes from a prompt, --password-file, or the environment.

examples:
  {program} start
  {program} ctl put greeting hello
  {program} kill leader
  {program} status
  {program} stop

a network partition, on a cluster with all three nodes running:
  {program} partition "1|2,3"
  {program} ctl put a 1 --endpoints 127.0.0.1:2379     fails: n1 is in the minority
  {program} ctl put a 2 --endpoints 127.0.0.1:2389     succeeds once n2 or n3 is the leader
  {program} heal

By default, n1 serves clients at 127.0.0.1:2379, peers at port 2380, and distributed transactions at port
36789. Each later node adds 10 to these ports. With another first client port P, n1 uses P, P + 1 and P + 2.
Transactions may call services anywhere on loopback.

environment:
  QUORUMLOG_CLUSTER_DIR       the directory for data and logs{currently}
  QUORUMLOG_CLUSTER_PORT      the first client port (default: 2379), also for all other commands. Set both
                              to run several clusters
  QUORUMLOG_COORDINATOR_PORT  the first port for distributed transactions
  QUORUMLOG_CLUSTER_LABELS    labels of the nodes for `start`, one word per node: "zone=a zone=b,rack=2"
  QUORUMLOG_USER              the user to log in as, with QUORUMLOG_PASSWORD or QUORUMLOG_PASSWORD_FILE
"""


def add_arguments(subparsers: Any) -> None:
    parser = subparsers.add_parser(
        "cluster", help="start, stop and break a cluster on this machine", add_help=False
    )
    parser.add_argument("-h", "--help", action="store_true")
    add_login_options(parser, default=argparse.SUPPRESS)
    # `ctl` and `logs` pass on any options, so argparse must not look for them after a command. The
    # choices are for shell completion: argparse does not check them here.
    parser.add_argument("arguments", nargs=argparse.REMAINDER, choices=list(COMMANDS))
    parser.set_defaults(run=run_cluster)


def run_cluster(args: argparse.Namespace) -> int:
    name, *tail = ["help"] if args.help or not args.arguments else args.arguments
    if name == "status" and not tail and getattr(args, "output", None):  # `quorumlog -o json cluster status`
        tail = ["-o", args.output]
    return main([name, *login_arguments(args), *tail], f"{hints.program()} cluster")


def main(arguments: Sequence[str], program: str) -> int:
    """Run a command, and return its exit status. `program` is what the user typed before the arguments."""
    name = program_name(program)
    output = Output("simple", is_hex=False)
    try:
        settings = read_settings(os.environ, program)
        for warning in settings.warnings:
            complain(name, f"warning: {warning}")
        status = _run(list(arguments), settings, output)
        output.flush()
        return status
    except UsageError as error:
        complain(name, f"{error} (see {program} help)")
        return Exit.USAGE
    except ClusterError as error:
        output.flush_quietly()
        complain(name, str(error))
        return Exit.REFUSED
    except OutputError as error:
        return report_output_failure(name, error)
    except OSError as error:
        output.flush_quietly()
        complain(name, f"{error.filename}: {error.strerror}" if error.filename else str(error))
        return Exit.REFUSED


def _run(arguments: list[str], settings: Settings, output: Output) -> int:
    name, *given = arguments or ["help"]
    own_args = [] if name in _WRAPPERS else given
    options, other_args = _parse_options(lambda parser: add_login_options(parser, default=None), own_args)
    given = given if name in _WRAPPERS else other_args
    if name in _HELP_WORDS or (given[:1] in (["-h"], ["--help"]) and name not in _WRAPPERS):
        output.text_lines(_help(settings, given if name in _HELP_WORDS else [name]).splitlines())
        return 0
    command = _find_command(name)
    int_options, given = _parse_int_options(command, given)
    cluster = _load_cluster(settings, name)
    words = command.read(name, given, cluster)
    login = credentials(options) if command.needs_login else cluster.login  # prompt before taking the lock
    with locked(settings.directory) if command.is_mutating else contextlib.nullcontext():
        current = _load_cluster(settings, name)
        if current != cluster:  # another command changed it while this one waited for the lock
            words = command.read(name, given, current)
        current.login = login
        return command.run(current, output, *words, **int_options) or 0


def _parse_int_options(command: Command, arguments: list[str]) -> tuple[dict[str, int | None], list[str]]:
    """Return the values of `command.int_options`, and the other arguments. Raises UsageError."""
    if not command.int_options:
        return {}, arguments
    options, other_args = _parse_options(
        lambda parser: [parser.add_argument(flag, type=count) for flag in command.int_options], arguments
    )
    return vars(options), other_args


def _parse_options(
    add: Callable[[argparse.ArgumentParser], object], arguments: list[str]
) -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    add(parser)
    try:
        return parser.parse_known_args(arguments)
    except argparse.ArgumentError as error:
        raise UsageError(str(error)) from None


def _load_cluster(settings: Settings, name: str) -> Cluster:
    """Return the cluster for this command. Raises ClusterError if a required cluster is missing, or if
    `restore` would overwrite an existing one."""
    cluster = load(settings)
    if cluster.size and name == "restore":
        raise ClusterError(
            f"there is a cluster in {settings.directory} already, and restore deletes nothing. Delete it "
            f"with {settings.program} wipe; or keep it, and set QUORUMLOG_CLUSTER_DIR and "
            "QUORUMLOG_CLUSTER_PORT for another one"
        )
    if cluster.size == 0 and name not in ("start", "restore", "ui", "demo", "bench"):
        raise ClusterError(
            f"there is no cluster in {settings.directory}; create one with: {settings.program} start"
        )
    return cluster


def _find_command(name: str) -> Command:
    """Return the command with this name. Raises UsageError."""
    if name not in COMMANDS:
        hint = f": did you mean 'ctl {name}'?" if name in COMMAND_NAMES else did_you_mean(name, COMMANDS)
        raise UsageError(f"unknown command {name!r}{hint}")
    return COMMANDS[name]


def _help(settings: Settings, topics: Sequence[str]) -> str:
    """Return the help for all commands, or for one. Raises UsageError."""
    program = settings.program
    if topics:
        if len(topics) > 1 or topics[0] not in COMMANDS:
            raise UsageError("help takes at most one command name")
        command = COMMANDS[topics[0]]
        return f"usage: {program} {topics[0]} {command.usage}\n\n{textwrap.fill(command.help, _WIDTH)}"
    texts = {f"{name} {command.usage}": command.help for name, command in COMMANDS.items()}
    texts["help [COMMAND]"] = "show this text, or the help for one command"
    lines = [
        textwrap.fill(
            text, _WIDTH, initial_indent=f"  {usage} ".ljust(_INDENT), subsequent_indent=" " * _INDENT
        )
        for usage, text in texts.items()
    ]
    currently = f"; currently {settings.directory}"
    return HELP.format(program=program, currently=currently, commands="\n".join(lines)).rstrip()
