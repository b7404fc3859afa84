"""Login credentials for the store, taken from options, the environment or a prompt."""

import argparse
import os
import sys
from contextlib import suppress
from typing import Any, Final, NamedTuple

from quorumlog._text.printable import printable
from quorumlog_cli.console.exits import UsageError
from quorumlog_server.environment import ENV_PREFIX, plain_setting, read_variable

LOGIN_OPTIONS: Final = {
    "--user": ("NAME[:PASSWORD]", "log in as this user; without a password, prompt for it"),
    "--password": ("PASSWORD", "the password of --user; other users of this machine can see it"),
    "--password-file": ("FILE", "read the password of --user from the first line of this file"),
}

PASSWORD_BYTES_MAX: Final = 4096
"""The limit for reading --password-file, which may be the wrong file."""


class Credentials(NamedTuple):
    """A user name and password. Both are empty if no user was given."""

    user: str = ""
    password: str = ""

    def __repr__(self) -> str:
        return f"Credentials(user={self.user!r})"


def add_login_options(group: Any, *, default: object, is_shown: bool = True) -> None:
    """Add LOGIN_OPTIONS to a parser, or an argument group."""
    for option, (metavar, text) in LOGIN_OPTIONS.items():
        group.add_argument(
            option,
            dest=_dest(option),
            metavar=metavar,
            default=default,
            help=f"{text} (environment: {_variable(option)})" if is_shown else argparse.SUPPRESS,
        )


def login_arguments(args: argparse.Namespace) -> list[str]:
    """Return the login options that were given, to pass them on to another parser."""
    values = {option: getattr(args, _dest(option)) for option in LOGIN_OPTIONS}
    return [f"{option}={value}" for option, value in values.items() if value is not None]


def wants_login(args: argparse.Namespace) -> bool:
    """Return whether any credentials were given."""
    return bool(login_arguments(args)) or any(
        read_variable(os.environ, _variable(option)) for option in LOGIN_OPTIONS
    )


def credentials(args: argparse.Namespace) -> Credentials:
    """Return the credentials, and prompt for a missing password. Options override the environment, and
    `--user ""` means no user. Raises UsageError."""
    user, password = _parse_user(args)
    if not user:
        return Credentials()
    if password is None:
        password = _password(args, user)
    if not _is_utf8(user + password):
        raise UsageError("the user name or the password is not UTF-8 text")
    return Credentials(user, password)


def user_name(args: argparse.Namespace, certificate: str) -> str:
    """Return the login user, falling back to the common name in the `certificate` file and then to "". No
    password is read. Raises UsageError."""
    return _parse_user(args)[0] or _common_name(certificate)


def _common_name(certificate: str) -> str:
    from ngrpc.tls.expiry import from_pem

    if not os.path.isfile(certificate):  # opening a pipe could block
        return ""
    try:
        with open(certificate, "rb") as file:
            chain = from_pem(file.read())
    except OSError:  # without TLS, the file need not be readable
        return ""
    return chain[0].common_name if chain else ""


def _parse_user(args: argparse.Namespace) -> tuple[str, str | None]:
    """Split NAME[:PASSWORD]. The password is None if it has to come from another source."""
    has_password_option = args.login_password is not None or args.login_password_file is not None
    text = args.login_user if args.login_user is not None else plain_setting(os.environ, _variable("--user"))
    if not text:
        if has_password_option:
            raise UsageError("a password needs --user")
        return "", None
    if has_password_option and args.login_user is not None:  # as in etcdctl, the name may then contain ":"
        return text, None
    user, colon, password = text.partition(":")
    if not user:
        raise UsageError("the user name is empty: use NAME or NAME:PASSWORD")
    return user, password if colon and not has_password_option else None


def _password(args: argparse.Namespace, user: str) -> str:
    password: str | None = args.login_password
    path, names = args.login_password_file, ["--password", "--password-file"]
    if password is None and path is None:
        names = [_variable(name) for name in names]
        password, path = read_variable(os.environ, names[0]), plain_setting(os.environ, names[1])
        password = password and password.removesuffix("\r")  # from a file with Windows line endings
    if password is not None and path is not None:
        raise UsageError(f"set either {names[0]} or {names[1]}, not both")
    if path is not None:
        return _read_password_file(path)
    return password if password is not None else _prompt(user)


def _read_password_file(path: str) -> str:
    from quorumlog._text.files import decoded

    try:
        with open(path, "rb") as file:
            data = file.read(PASSWORD_BYTES_MAX + 1)
        if len(data) > PASSWORD_BYTES_MAX:
            raise UsageError(f"the password file {path} is larger than {PASSWORD_BYTES_MAX} bytes")
        password = decoded(data).partition("\n")[0].removesuffix("\r")
    except OSError as error:
        raise UsageError(f"cannot read the password file {path}: {error.strerror}") from None
    except ValueError as error:
        raise UsageError(f"the password file {path} is {error}") from None
    if not password:
        raise UsageError(f"the first line of the password file {path} is empty")
    return password


def _prompt(user: str) -> str:
    """Prompt on the terminal, so that standard input stays free for a value."""
    from getpass import getpass

    if any(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr)):
        with suppress(EOFError, UnicodeError):
            return getpass(f"Password of {printable(user)}: ")
    raise UsageError(f"no password was given: use --password-file or {_variable('--password')}")


def _is_utf8(text: str) -> bool:
    """Return whether `text` has no surrogates, which stand for undecodable bytes in argv and environ."""
    return not any("\ud800" <= character <= "\udfff" for character in text)


def _dest(option: str) -> str:
    return "login" + option[1:].replace("-", "_")


def _variable(option: str) -> str:
    return ENV_PREFIX + option[2:].replace("-", "_").upper()
