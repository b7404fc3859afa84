"""completion: prints a shell completion script for commands, options and values.

The script is self-contained, so completing a word does not start Python.
"""

import argparse
from typing import Any, Final

from quorumlog_cli.console.arguments import add_command
from quorumlog_cli.console.exits import Exit
from quorumlog_cli.console.runner import print_locally

SHELLS: Final = ("bash", "zsh", "fish")

_HELP = """\
Print a SHELL completion script for commands, options, values and file names. Save it where your shell
looks for such scripts, and start a new shell. After an upgrade, save it again.
"""

_EXAMPLES = """\
examples:
  bash:  mkdir -p ~/.local/share/bash-completion/completions
         quorumlog completion bash > ~/.local/share/bash-completion/completions/quorumlog
  zsh:   quorumlog completion zsh > "${fpath[1]}/_quorumlog"
  fish:  quorumlog completion fish > ~/.config/fish/completions/quorumlog.fish
  now:   source <(quorumlog completion bash)
"""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(
        subparsers,
        "completion",
        run_completion,
        "print a shell completion script",
        _HELP,
        _EXAMPLES,
        uses_endpoints=False,
    )
    parser.add_argument("shell", metavar="SHELL", choices=SHELLS, help=", ".join(SHELLS))


def run_completion(args: argparse.Namespace) -> Exit:
    return print_locally(args, lambda output: output.write(script(args.shell).encode()))


def script(shell: str) -> str:
    import shtab

    from quorumlog_cli.main import build_parser

    parser = build_parser(with_server=True)
    _prepare(parser, {"FILE": shtab.FILE, "PATH": shtab.FILE, "DIR": shtab.DIRECTORY})
    return f"{shtab.complete(parser, shell)}\n"


def _prepare(parser: argparse.ArgumentParser, kinds: dict[str, Any]) -> None:
    """Mark the path arguments for shtab by their metavars, and give each command a short description."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for summary in action._choices_actions:
                command = action.choices[summary.dest]
                command.description = summary.help
                _prepare(command, kinds)
        elif isinstance(action.metavar, str) and action.metavar in kinds:
            action.complete = kinds[action.metavar]  # type: ignore[attr-defined]
