"""Command-line parsers, global options and argument types."""

import argparse
import os
import re
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO, Final, NoReturn

from quorumlog._text import durations
from quorumlog._text.autocorrect import intended_option, intended_quoting
from quorumlog._text.words import plain
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.login import add_login_options
from quorumlog_cli.console.output import FORMATS
from quorumlog_cli.console.typos import did_you_mean
from quorumlog_server.environment import ENV_PREFIX, plain_setting

ENDPOINTS_VARIABLE: Final = "QUORUMLOG_ENDPOINTS"
NEAREST_VARIABLE: Final = "QUORUMLOG_NEAREST"
TLS_OPTIONS: Final = {
    "cacert": "CA certificate (PEM) for verifying the members, if the system does not trust their CA",
    "cert": "client certificate, if the members require one",
    "key": "private key of --cert",
}
DEFAULT_TIMEOUT_S: Final = 5.0
TIMEOUT_S_MAX: Final = 86_400.0
GLOBAL_OPTIONS_TITLE: Final = "cluster and output (before or after the command)"

INPUT_BYTES_MAX: Final = 64 * 1024 * 1024
"""The limit for one value or one transaction. Servers accept 1.5 MiB by default; this limit keeps `put k <
/dev/zero` from exhausting memory."""


class _NoColors:
    """An argparse theme in which every style is the empty string."""

    def __getattr__(self, name: str) -> str:
        return ""


class _Formatter(argparse.RawDescriptionHelpFormatter):
    """A formatter that finds the terminal's width without `shutil`, which imports three compression
    libraries. argparse creates a formatter for each option, even if it prints no help."""

    def __init__(self, prog: str) -> None:
        try:
            columns = int(os.environ.get("COLUMNS") or os.get_terminal_size(1).columns)
        except OSError, ValueError:
            columns = 0
        super().__init__(prog, width=(columns if columns > 0 else 80) - 2)

    if sys.version_info < (3, 15):

        def _set_color(self, color: bool) -> None:
            """Print plain text. Python 3.14 would import its themes, which slows every command's start."""
            self._theme, self._decolor = _NoColors(), str


class Parser(argparse.ArgumentParser):
    """A parser that reports usage errors in one line, with our exit status.

    It accepts no abbreviated options: a script that used one would break when a similar option is added."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        kwargs.setdefault("allow_abbrev", False)
        kwargs.setdefault("formatter_class", _Formatter)
        super().__init__(*args, **kwargs)

    def format_help(self) -> str:
        """List the command's own options before those that all commands share."""
        self._action_groups.sort(key=lambda group: group.title == GLOBAL_OPTIONS_TITLE)
        if (last := self._action_groups[-1]).title == GLOBAL_OPTIONS_TITLE:
            self._actions.sort(key=lambda action: action in last._group_actions)
        return super().format_help()

    def error(self, message: str) -> NoReturn:
        complain(self.prog, f"{message} (try '{self.prog} --help')")
        raise SystemExit(int(Exit.USAGE))

    def reject_command(self, name: str, commands: Collection[str]) -> NoReturn:
        option = intended_option(name)
        hint = f": did you mean '{option}'?" if option else did_you_mean(name, commands)
        self.error(f"there is no command {name!r}{hint}")

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        if action.nargs == argparse.PARSER and action.choices is not None and value not in action.choices:
            self.reject_command(value, list(action.choices))
        super()._check_value(action, value)


class CommandParser(Parser):
    """The parser of one command. It accepts options anywhere, e.g. `put KEY --prev-kv VALUE`.

    argparse leaves an optional positional empty as soon as an option follows, and its own remedy
    (parse_intermixed_args) drops "--". This parser therefore first moves the options to the front.
    """

    takes_program = False
    """Whether the arguments after "--" are a command line to store in `args.program`."""
    greedy_options: Collection[str] = ()
    """Options with an optional value that consume the next argument, unless it is an option."""

    def format_help(self) -> str:
        text = super().format_help()
        return text.replace("\n\n", " [-- PROGRAM ...]\n\n", 1) if self.takes_program else text

    def parse_known_args(  # type: ignore[override]
        self, args: Sequence[str] | None = None, namespace: argparse.Namespace | None = None
    ) -> tuple[argparse.Namespace, list[str]]:
        forwards = any(action.nargs == argparse.REMAINDER for action in self._actions)
        if self._subparsers is not None or forwards:  # `snapshot save ...`: another parser handles the rest
            return super().parse_known_args(args, namespace)
        program: list[str] = []
        if self.takes_program and "--" in (args := list(args or ())):
            separator = args.index("--")
            args, program = args[:separator], args[separator + 1 :]
            if not program:
                self.error("no program follows --")
        parsed, unknown = super().parse_known_args(self._options_first(args or ()), namespace)
        parsed.program = program
        if unknown:
            # Report this here rather than in the outer parser, so that the message names this command and
            # omits any "--" that the user did not type.
            extra = [arg for arg in unknown if arg != "--" or "--" in (args or ())]
            options = [name for action in self._actions for name in action.option_strings]
            hints = [did_you_mean(arg.partition("=")[0], options) for arg in extra if arg.startswith("--")]
            if any(map(intended_quoting, args or ())):
                hints.append(': the shell recognizes only straight quotes, "..."')
            if not any(arg.startswith("-") for arg in extra):
                hints.append(self._hint_for_positionals(extra))
            elif self._has_positionals and not self.takes_program and "--" not in (args or ()):
                hints += [_DASH_HINT for arg in extra if re.match("-[^-]", arg)]
            self.error(f"unrecognized arguments: {' '.join(extra)}{next(filter(None, hints), '')}")
        return parsed, unknown

    @property
    def _has_positionals(self) -> bool:
        return any(not action.option_strings for action in self._actions)

    def _hint_for_positionals(self, words: Sequence[str]) -> str:
        """Return a hint about unexpected positional arguments."""
        if self.takes_program:
            return ": put -- before a program, and quotes around a name with spaces"
        if self._has_positionals:
            return ": an argument with spaces needs quotes"
        return f": did you mean '--endpoints {words[0]}'?" if ":" in words[0] else ""

    def _options_first(self, args: Sequence[str]) -> list[str]:
        takes_value = {
            name
            for action in self._actions
            if action.nargs not in (0, "?")  # "?": only as --name=value
            for name in action.option_strings
        }
        options: list[str] = []
        positionals: list[str] = []
        remaining, previous = iter(args), ""
        for arg in remaining:
            if arg == "--":
                positionals.extend(remaining)
            elif len(arg) > 1 and arg[0] == "-" and not _NEGATIVE_NUMBER.fullmatch(arg):
                options.append(arg)
                if arg in takes_value:
                    options.extend(value for value in [next(remaining, None)] if value is not None)
            elif previous in self.greedy_options:
                options.append(arg)
            else:
                self._reject_autocorrected(arg)
                positionals.append(arg)
            previous = arg
        return [*options, "--", *positionals] if positionals else options

    def _reject_autocorrected(self, arg: str) -> None:
        """Reject a key or value that is probably an option mangled by autocorrect."""
        option = intended_option(arg)
        if option is not None:
            workaround = "pass it in hexadecimal with --hex" if self.takes_program else "put it after --"
            self.error(
                f"{arg!r} has a typographic dash or space: did you mean {option!r}? If it is a key or value, "
                f"{workaround}"
            )


_NEGATIVE_NUMBER = re.compile(r"-\d+(\.\d+)?")
_DASH_HINT = ": put -- before an argument that begins with a dash"


class OperationParser(CommandParser):
    """The parser of an operation inside a transaction."""

    def error(self, message: str) -> NoReturn:
        raise UsageError(message)


def add_command(
    subparsers: Any,
    name: str,
    run: Callable[[argparse.Namespace], int],
    summary: str,
    description: str = "",
    examples: str = "",
    *,
    uses_endpoints: bool = True,
) -> CommandParser:
    """Register a command with the global options. `name` is its full name, such as `lease grant`."""
    parser = subparsers.add_parser(
        name.rpartition(" ")[2],
        help=summary,
        description=description or f"{summary[0].upper()}{summary[1:]}.",
        epilog=examples,
    )
    assert isinstance(parser, CommandParser)
    add_global_options(parser, with_defaults=False, uses_endpoints=uses_endpoints)
    parser.set_defaults(run=run, command=name)
    return parser


def add_group(subparsers: Any, name: str, summary: str, description: str, examples: str = "") -> Any:
    """Register a command that has subcommands, and return its subparsers."""
    parser = subparsers.add_parser(name, help=summary, description=description, epilog=examples)
    return parser.add_subparsers(title="commands", dest=f"{name}_command", metavar="COMMAND", required=True)


def add_global_options(
    parser: argparse.ArgumentParser, *, with_defaults: bool, uses_endpoints: bool = True
) -> None:
    """Add the options that may come before or after the command's name.

    Only the outer parser has defaults: the inner parser's would overwrite options given before the command.
    Commands that contact no endpoint silently accept these options, for scripts that always pass them.
    """

    def default(value: object) -> object:
        return value if with_defaults else argparse.SUPPRESS

    group = parser.add_argument_group(GLOBAL_OPTIONS_TITLE)
    group.add_argument(
        "--endpoints",
        metavar="HOST:PORT,...",
        default=default(None),
        help=f"members to contact, tried in this order (environment: {ENDPOINTS_VARIABLE}; default: "
        "127.0.0.1:2379, or the port in QUORUMLOG_CLUSTER_PORT)"
        if uses_endpoints
        else argparse.SUPPRESS,
    )
    group.add_argument(
        "--nearest",
        action="store_true",
        default=default(False),
        help=f"begin with the nearest endpoint (environment: {NEAREST_VARIABLE}=true)"
        if uses_endpoints
        else argparse.SUPPRESS,
    )
    for name, text in TLS_OPTIONS.items():
        group.add_argument(
            f"--{name}",
            dest=f"tls_{name}",
            metavar="FILE",
            default=default(None),
            help=f"{text} (environment: {ENV_PREFIX}{name.upper()})" if uses_endpoints else argparse.SUPPRESS,
        )
    add_login_options(group, default=default(None), is_shown=uses_endpoints)
    group.add_argument(
        "--timeout",
        metavar="TIME",
        type=duration_s,
        default=default(DEFAULT_TIMEOUT_S),
        help=f"request timeout, e.g. 5, 5s, 500ms (default: {DEFAULT_TIMEOUT_S:g} s)",
    )
    group.add_argument(
        "-o",
        "--output",
        type=word,
        choices=FORMATS,
        default=default(None),
        help="simple: plain text; table: for people; json: for programs, in the form of `etcdctl -w json`; "
        "text-json: the same with keys and values as text, not base64",
    )
    _add_etcdctl_names(group)


def _add_etcdctl_names(group: Any) -> None:
    """Add etcdctl's aliases for --output and --timeout."""
    group.add_argument(
        "-w",
        "--write-out",
        dest="output",
        type=word,
        choices=FORMATS,
        default=argparse.SUPPRESS,
        help=argparse.SUPPRESS,
    )
    group.add_argument(
        "--command-timeout",
        dest="timeout",
        type=duration_s,
        default=argparse.SUPPRESS,
        help=argparse.SUPPRESS,
    )


def endpoints_text(args: argparse.Namespace) -> str:
    """Return the endpoints as given, from the option, the environment, or the default. Raises UsageError."""
    text: str | None = args.endpoints
    if text is not None:
        return text
    return plain_setting(os.environ, ENDPOINTS_VARIABLE) or ",".join(args.default_endpoints(os.environ))


def wants_nearest(args: argparse.Namespace) -> bool:
    """Return whether the option or the environment requests the nearest endpoint. Raises UsageError."""
    text = "true" if args.nearest else plain_setting(os.environ, NEAREST_VARIABLE) or "false"
    if text.lower() not in ("true", "t", "1", "false", "f", "0"):
        raise UsageError(f"{NEAREST_VARIABLE} is {text!r}: expected true or false")
    return text.lower() in ("true", "t", "1")


def tls_files(args: argparse.Namespace) -> tuple[str, ...]:
    """Return the paths for TLS_OPTIONS from the options or the environment; "" for a missing one."""
    return tuple(
        getattr(args, f"tls_{name}") or plain_setting(os.environ, ENV_PREFIX + name.upper()) or ""
        for name in TLS_OPTIONS
    )


def argument_type[T](parse: Callable[[str], T]) -> Callable[[str], T]:
    """Wrap `parse` as an argument type that shows its ValueError message, which argparse would hide."""

    def parsed(text: str) -> T:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return parsed


def duration_s(text: str) -> float:
    """Parse "5", "1.5s", "500ms" or "2m" to a number of seconds above 0."""
    try:
        seconds = durations.duration_s(text, plain_s=1.0)
    except ValueError:
        seconds = 0.0
    if not 0 < seconds <= TIMEOUT_S_MAX:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a time above 0 and up to {TIMEOUT_S_MAX:.0f} s (a day): use seconds (5, 2.5s), "
            "500ms or 2m"
        )
    return seconds


def wait_s(text: str) -> float:
    """Parse a duration that may also be 0."""
    with suppress(ValueError):
        if durations.duration_s(text, plain_s=1.0) == 0:
            return 0.0
    try:
        return duration_s(text)
    except argparse.ArgumentTypeError as error:
        raise argparse.ArgumentTypeError(f"{error}, or 0 for no wait") from None


def count(text: str) -> int:
    """Parse an integer from 0 to 2**63 - 1."""
    digits = plain(text)
    if not (digits.isascii() and digits.isdigit()) or len(digits) > 19 or int(digits) >= 2**63:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number from 0 to 2^63-1")
    return int(digits)


def int_in_range(low: int, high: int) -> Callable[[str], int]:
    """Return a parser of the integers from `low` to `high`."""

    def parse(text: str) -> int:
        with suppress(argparse.ArgumentTypeError):
            if low <= (number := count(text)) <= high:
                return number
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number from {low} to {high}")

    return parse


def whole_seconds(text: str) -> int:
    """Parse "10", "10s" or "2m" to a whole number of seconds."""
    if plain(text).isdigit():
        return count(text)
    try:
        seconds = durations.duration_s(text, plain_s=1.0)
    except ValueError:
        seconds = 0.5
    if not seconds.is_integer():
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number of seconds: use e.g. 10, 10s or 2m")
    return int(seconds)


def word(text: str) -> str:
    """Normalize a value for case-insensitive matching against `choices`."""
    return plain(text).lower()


def lease_id(text: str) -> int:
    """Parse a lease id, which is hexadecimal as in etcdctl."""
    try:
        number = int(text, 16)
    except ValueError:
        number = -1
    if not 0 <= number < 2**63:
        raise argparse.ArgumentTypeError(f"{text!r} is not a lease id (hexadecimal)")
    return number


def to_bytes(text: str, *, is_hex: bool) -> bytes:
    """Return the bytes that an argument stands for. Raises UsageError.

    Without --hex these are exactly the bytes that the shell passed, valid UTF-8 or not. With --hex the
    argument has pairs of hexadecimal digits: 6b31, 0x6b31 or, as etcdctl prints them, \\x6b\\x31.
    """
    if not is_hex:
        return os.fsencode(text)
    try:
        digits = text.removeprefix("0x").replace("\\x", "")
        return bytes.fromhex(digits)
    except ValueError:
        raise UsageError(f"{text!r} is not hexadecimal (--hex takes e.g. 6b31)") from None


def read_input(path: str | None) -> bytes:
    """Read a whole file, or standard input if `path` is None or "-". Raises UsageError."""
    with open_input(path) as file:
        data = file.read(INPUT_BYTES_MAX + 1)
    if len(data) > INPUT_BYTES_MAX:
        raise UsageError(f"{input_name(path)} is larger than {INPUT_BYTES_MAX // 2**20} MiB")
    return data


@contextmanager
def open_input(path: str | None) -> Iterator[BinaryIO]:
    """Open a file, or standard input if `path` is None or "-". An OSError becomes a UsageError."""
    with reading(input_name(path)):
        if path is None or path == "-":
            yield _standard_input()
        else:
            with open(path, "rb") as file:
                yield file


@contextmanager
def reading(name: str) -> Iterator[None]:
    """Turn an OSError into a UsageError, which says that `name` cannot be read."""
    try:
        yield
    except OSError as error:
        raise UsageError(f"cannot read {name}: {error.strerror or error}") from None


def input_name(path: str | None) -> str:
    return "standard input" if path is None or path == "-" else path


def _standard_input() -> BinaryIO:
    if sys.stdin is None:
        raise UsageError("standard input is closed")
    if sys.stdin.isatty():
        complain("quorumlog", "reading from the terminal; end with Ctrl-D")
    return sys.stdin.buffer


def add_repair_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--repair",
        action="store_true",
        help="allow changes to the coordinator's records, the keys that begin with quorumlog/tx/. The member "
        "logs this. Read `quorumlog manual stuck-transactions` first",
    )


def add_include_reserved_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--include-reserved",
        action="store_true",
        help="include the coordinator's records, the keys that begin with quorumlog/tx/",
    )


def print_spared(args: argparse.Namespace, prefix: bytes) -> None:
    if prefix:
        complain(
            f"quorumlog {args.command}",
            f"note: spared the coordinator's records, the keys that begin with {prefix.decode()}",
        )
