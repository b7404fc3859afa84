"""Collects a server's settings from flags, variables and a configuration file.

A setting comes from the first of these that provides it: its flag, its environment variable
(QUORUMLOG_DATA_DIR for --data-dir), the TOML file of --config-file (its keys are the flags without dashes),
the default. Unlike in etcd, a file does not disable flags and variables. quorumlog_server.environment
catches common mistakes in variables.
"""

import argparse
import re
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from quorumlog._text import files
from quorumlog._text.autocorrect import intended_quoting
from quorumlog._text.typos import did_you_mean
from quorumlog._text.words import plain
from quorumlog_server.environment import ENV_PREFIX, plain_setting, read_variable
from raft import ConfigError

SWITCH_VALUES: Final = {
    "true": "true",
    "t": "true",
    "1": "true",
    "false": "false",
    "f": "false",
    "0": "false",
}
"""The boolean values that Go accepts, in lower case."""

_REMOVED_VARIABLES: Final = (ENV_PREFIX + "UPGRADE_FINISHED", ENV_PREFIX + "UPGRADE_STORAGE")
"""Variables whose presence is an error. Unknown variables only cause a warning, but an operator who sets one
of these may expect it to hold back an irreversible step."""

_FILE_BYTES_MAX: Final = 1024 * 1024
"""The size limit, in case the path names a backup or /dev/zero. Real files take a few kilobytes."""

_DEEP_KEY: Final = re.compile(
    r"""(?m)(?:^|[\[{,])(?:[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+\.){128}"""
)
"""A dotted key with more parts than even a host name can have. tomllib parses it in quadratic time."""

_TOML_POSITION: Final = re.compile(r"\(at line ([0-9]+), column ([0-9]+)\)")


class Option(NamedTuple):
    """The definition of a setting, which a flag, a variable or a file may provide."""

    name: str
    """The flag without its dashes, and the key in a file."""
    default: str
    help: str
    metavar: str = "TEXT"
    is_switch: bool = False
    is_verbatim: bool = False
    """Whether every character matters: a stray space in a name, path or token means a different member."""

    @classmethod
    def path(cls, name: str, help: str) -> Option:
        return cls(name, "", help, "PATH", is_verbatim=True)

    @classmethod
    def switch(cls, name: str, help: str, default: str = "false") -> Option:
        return cls(name, default, help, is_switch=True)

    @property
    def env(self) -> str:
        return ENV_PREFIX + self.name.upper().replace("-", "_")


class SourcedValue(NamedTuple):
    """The text of a setting, and where it comes from."""

    text: str
    source: str
    """The flag, variable or key that supplied it."""


class Findings(NamedTuple):
    """The problems found while collecting the settings."""

    errors: list[str]
    warnings: list[str]


class ConfigFile(NamedTuple):
    path: str
    source: str
    """The file's name in messages."""
    text: str

    def toml(self) -> dict[str, Any]:
        """Return the content. Raises ValueError."""
        if not _DEEP_KEY.search(self.text):
            with suppress(RecursionError):
                return files.parse(tomllib.loads, self.text)
        raise ValueError("it is nested too deeply")

    def is_toml(self) -> bool:
        try:
            self.toml()
        except ValueError:
            return False
        return True


def add_flags(parser: argparse.ArgumentParser, groups: Mapping[str, Sequence[Option]]) -> None:
    """Add every setting as a flag. A flag that is not given is None, so that `collect` looks elsewhere."""
    parser.add_argument("--config-file", metavar="PATH", help=f"file with settings ({ENV_PREFIX}CONFIG_FILE)")
    for title, options in groups.items():
        group = parser.add_argument_group(title)
        for option in options:
            _add_option(group, option)


def _add_option(group: argparse._ArgumentGroup, option: Option) -> None:
    text = option.help
    if not option.is_switch:
        if option.default:
            text += f" (default: {option.default})"
        group.add_argument(f"--{option.name}", metavar=option.metavar, help=text)
        return
    if option.default == "true":
        text += " (default: true)"
    group.add_argument(f"--{option.name}", nargs="?", const="true", metavar="true|false", help=text)


def collect(
    options: Sequence[Option], arguments: argparse.Namespace, environ: Mapping[str, str], errors: list[str]
) -> Mapping[str, str]:
    """Return the text of each setting. Raises ConfigError if a value is not valid text."""
    file = config_file(arguments, environ, errors)
    return with_defaults(options, own_settings(options, arguments, environ, file, errors), errors)


def config_file(
    arguments: argparse.Namespace, environ: Mapping[str, str], errors: list[str]
) -> ConfigFile | None:
    path = arguments.config_file or plain_setting(environ, ENV_PREFIX + "CONFIG_FILE")
    return read_file(path, "--config-file", errors) if path else None


def read_file(path: str, setting: str, errors: list[str]) -> ConfigFile | None:
    """Return the file that `setting` names; on an error, record it and return None."""
    source = f"{setting} {path}"
    try:
        with open(path, "rb") as file:
            data = file.read(_FILE_BYTES_MAX + 1)
        if len(data) <= _FILE_BYTES_MAX:
            return ConfigFile(path, source, files.decoded(data))
        errors.append(f"{source}: too large for a settings file (the limit is {_FILE_BYTES_MAX >> 20} MiB)")
    except OSError as error:
        errors.append(f"{source}: {error.strerror or error}")
    except ValueError as error:
        errors.append(f"{source}: {error}")
    return None


def own_settings(
    options: Sequence[Option],
    arguments: argparse.Namespace,
    environ: Mapping[str, str],
    file: ConfigFile | None,
    errors: list[str],
) -> dict[str, str]:
    """Return the text of each setting that a flag, a QUORUMLOG_* variable or the TOML file provides."""
    from_file = _read_toml(file, options, errors) if file else {}
    errors += [
        f"{name}: this setting was removed; new features are enabled automatically. What to do: unset it"
        for name in _REMOVED_VARIABLES
        if read_variable(environ, name)
    ]
    values = {}
    for option in options:
        flag = getattr(arguments, option.name.replace("-", "_"), None)
        variable = (read_variable if option.is_verbatim else plain_setting)(environ, option.env)
        for text in (flag, variable, from_file.get(option.name)):
            if text is not None:
                values[option.name] = text if option.is_verbatim else plain(text)
                break
    return values


def with_defaults(
    options: Sequence[Option], provided: Mapping[str, str], errors: list[str]
) -> dict[str, str]:
    """Return the text of each setting. Raises ConfigError if a value is not valid text."""
    values = {option.name: provided.get(option.name, option.default) for option in options}
    invalid = [option for option, text in values.items() if not _is_text(text)]
    if invalid:
        errors += [f"--{option} {values[option]!r}: must be UTF-8 without NUL bytes" for option in invalid]
        raise ConfigError(errors)
    return values


def _read_toml(file: ConfigFile, options: Sequence[Option], errors: list[str]) -> dict[str, str]:
    try:
        content = file.toml()
    except ValueError as error:
        errors.append(f"{file.source}: not TOML: {error}{_quotes_hint(file.text, str(error))}")
        return {}
    known = {option.name for option in options}
    values = {}
    for key, value in content.items():
        if key not in known:
            errors.append(f"{file.source}: unknown setting {key}{did_you_mean(key, known)}")
        elif (setting := as_text(value)) is None:
            errors.append(f"{file.source}: {key} must be a string, a number or a list of strings")
        else:
            values[key] = setting
    return values


def _quotes_hint(text: str, error: str) -> str:
    """Return a correction hint if there are typographic quotes at the error's location."""
    position = _TOML_POSITION.search(error)
    if position is None:
        return ""
    meant = intended_quoting(text.splitlines()[int(position[1]) - 1][int(position[2]) - 1 :])
    return f": typographic quotes; did you mean {meant}?" if meant else ""


def as_text(value: Any) -> str | None:
    """Return a value from the file in its command-line form."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str | int):
        return str(value)
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        return ",".join(value)
    return None


def _is_text(text: str) -> bool:
    try:
        return b"\0" not in text.encode()
    except UnicodeEncodeError:
        return False
