"""Collects a member's settings from quorumlog's sources and etcd's.

quorumlog's own sources take precedence (sources.py), followed by etcd-only flags, and then etcd's YAML file
or the ETCD_* variables. As in etcd, the file disables the variables. See quorumlog_server.migrations for the
members that ignore them.
"""

import argparse
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from quorumlog._text.typos import did_you_mean
from quorumlog._text.words import unquoted
from quorumlog_server.environment import BYTE_ORDER_MARK, read_variable
from quorumlog_server.files.etcd_data import check_left_behind
from quorumlog_server.migrations import MARKER_NAME, has_member, ignores_variables
from quorumlog_server.settings.etcd.flags import FLAGS, Implemented, NoEffect, variable_name
from quorumlog_server.settings.sources import (
    SWITCH_VALUES,
    ConfigFile,
    Findings,
    Option,
    SourcedValue,
    as_text,
    config_file,
    own_settings,
    read_file,
    with_defaults,
)

_CONFIG_FILE: Final = "config-file"
_MANUAL: Final = "`quorumlog manual etcd-settings`"

_YAML_HEAD: Final = re.compile(r"(?:[ \t\r]*(?:#.*)?\n)*[ \t]*(?:---|\{|[\w-]+:\s)")
_TLS_KEYS: Final = (
    "cert-file",
    "key-file",
    "client-cert-file",
    "client-key-file",
    "client-cert-auth",
    "trusted-ca-file",
    "auto-tls",
)
_SECTIONS: Final = {
    "client-transport-security": {
        **{key: key for key in _TLS_KEYS},
        "allowed-cn": "client-cert-allowed-cn",
        "allowed-hostname": "client-cert-allowed-hostname",
        "skip-client-san-verification": "",
    },
    "peer-transport-security": {
        **{key: f"peer-{key}" for key in _TLS_KEYS},
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
        "skip-client-san-verification": "peer-skip-client-san-verification",
    },
}
"""The flag for each key of each section; "" for a key that has no effect."""
_DURATIONS: Final = (
    "watch-progress-notify-interval",
    "corrupt-check-time",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
)
"""The settings that the YAML file gives in nanoseconds."""


class Settings(NamedTuple):
    """A member's raw settings, merged from all sources."""

    values: Mapping[str, str]
    """The text of each quorumlog setting."""
    sources: Mapping[str, str]
    """The origin of each setting that came from one of etcd's sources."""
    without_effect: Sequence[str]
    """A log line for each etcd setting that has no effect here."""

    def explained(self, error: str) -> str:
        """Append to an error the variables or keys that supplied the flags it mentions."""
        names = dict.fromkeys(re.findall(r"--([a-z][a-z-]*)", error))
        origins = [f"--{name} is {self.sources[name]}" for name in names if name in self.sources]
        return f"{error} ({', '.join(origins)})" if origins else error


def add_etcd_flags(parser: argparse.ArgumentParser, options: Iterable[Option]) -> None:
    """Add etcd's flags that are not in `options`, and Go's single-dash form of each. --help hides them."""
    native = {option.name: option.is_switch for option in options} | {_CONFIG_FILE: False}
    for name in (_CONFIG_FILE, *FLAGS):
        is_switch = native.get(name, getattr(FLAGS.get(name), "is_switch", False))
        parser.add_argument(
            *([f"-{name}"] if name in native else [f"--{name}", f"-{name}"]),
            dest=name.replace("-", "_"),
            nargs="?" if is_switch else None,
            const="true" if is_switch else None,
            help=argparse.SUPPRESS,
        )


def collect_with_etcd(
    options: Sequence[Option], arguments: argparse.Namespace, environ: Mapping[str, str], findings: Findings
) -> Settings:
    """Return the settings. Raises ConfigError if a value is not valid text."""
    names = {option.name for option in options}
    file = config_file(arguments, environ, findings.errors)
    yaml_file = file if file and is_yaml(file) else None
    native = own_settings(options, arguments, environ, None if yaml_file else file, findings.errors)
    variables = _variables(environ)
    if yaml_file:
        etcd = _from_file(yaml_file, variables, names, findings)
    else:
        etcd = _from_environment(variables, native, names, findings)
    flags = {name: getattr(arguments, name.replace("-", "_"), None) for name in FLAGS if name not in names}
    layers = [
        etcd,
        {name: SourcedValue(text, f"--{name}") for name, text in flags.items() if text is not None},
    ]
    implemented, without_effect = _apply_treatments(layers, findings.errors)
    for name in [name for name in native if name in implemented]:
        overridden = implemented.pop(name)
        if overridden.text != native[name]:
            without_effect.append(f"{overridden.source} has no effect: --{name} is set, and overrides it")
            if name == "data-dir" and not has_member(get_data_dir(native)):
                without_effect += check_left_behind(overridden.text)
    verbatim = {option.name for option in options if option.is_verbatim}
    texts = {name: text if name in verbatim else unquoted(text) for name, (text, _) in implemented.items()}
    sources = {name: source for name, (_, source) in implemented.items()}
    return Settings(with_defaults(options, texts | native, findings.errors), sources, without_effect)


def get_data_dir(values: Mapping[str, str]) -> str:
    return values.get("data-dir") or f"{values.get('name', 'default')}.quorumlog"


def _variables(environ: Mapping[str, str]) -> dict[str, SourcedValue]:
    """Return the variables that name a flag. Others are not etcd's, such as Kubernetes' ETCD_PORT."""
    environ = {name.removeprefix(BYTE_ORDER_MARK): text for name, text in environ.items()}
    texts = {name: read_variable(environ, variable_name(name)) for name in (_CONFIG_FILE, *FLAGS)}
    return {
        name: SourcedValue(text, variable_name(name))
        for name, text in texts.items()
        if text and unquoted(text)
    }


def _from_file(
    file: ConfigFile, variables: Mapping[str, SourcedValue], names: Collection[str], findings: Findings
) -> dict[str, SourcedValue]:
    if variables:
        findings.warnings.append(f"{_sources(variables)}: ignored, as in etcd, because {file.path} is given")
    return read_yaml(file, names, findings)


def _from_environment(
    variables: Mapping[str, SourcedValue], own: Mapping[str, str], names: Collection[str], findings: Findings
) -> dict[str, SourcedValue]:
    """Return the settings from the variables, unless this member ignores them."""
    settings, local = dict(variables), Findings([], [])
    if path := settings.pop(_CONFIG_FILE, None):
        file = read_file(unquoted(path.text), path.source, local.errors)
        settings = _from_file(file, settings, names, local) if file else {}
    native_dir = get_data_dir(own)
    etcd_dir = get_data_dir({name: text for name, (text, _) in settings.items()} | dict(own))
    is_moved = has_member(native_dir) and not (
        has_member(etcd_dir) and os.path.samefile(native_dir, etcd_dir)
    )
    if variables and ignores_variables(native_dir):
        findings.warnings.append(
            f"{_sources(variables)}: ignored, because {native_dir} was created by a release that did not "
            f"read them. To use them, create {os.path.join(native_dir, MARKER_NAME)}: see {_MANUAL}"
        )
        if is_moved and has_member(etcd_dir) and not ignores_variables(etcd_dir):
            findings.errors.append(
                f"{native_dir} has a member that ignores etcd's variables, but they point to another in "
                f"{etcd_dir}. What to do: choose one with --data-dir"
            )
        return {}
    if is_moved:
        local.warnings.append(
            f"etcd's variables point to {etcd_dir}, so the member in {native_dir} is not started"
        )
    findings.errors.extend(local.errors)
    findings.warnings.extend(local.warnings)
    return settings


def _apply_treatments(
    layers: Iterable[Mapping[str, SourcedValue]], errors: list[str]
) -> tuple[dict[str, SourcedValue], list[str]]:
    """Return the implemented settings by native name, and a line for each setting without effect. A later
    layer overrides an earlier one."""
    settings: dict[str, SourcedValue] = {}
    for layer in layers:
        aliases = {getattr(FLAGS.get(name), "alias_of", "") or name: value for name, value in layer.items()}
        settings |= aliases | {name: value for name, value in layer.items() if name in aliases}
    implemented, without_effect = {}, []
    for name, setting in settings.items():
        treatment = FLAGS.get(name, Implemented())
        word = unquoted(setting.text).lower()
        if isinstance(treatment, Implemented):
            implemented[name] = setting
        elif isinstance(treatment, NoEffect):
            without_effect.append(f"{setting.source} has no effect: {treatment.reason}")
        elif not word or (SWITCH_VALUES.get(word) if treatment.is_switch else word) in treatment.harmless:
            without_effect.append(f"{setting.source} has no effect with this value")
        else:
            errors.append(f"{setting.source} is not supported: {treatment.alternative}")
    return implemented, without_effect


def _sources(variables: Mapping[str, SourcedValue]) -> str:
    return ", ".join(sorted(source for _, source in variables.values()))


def is_yaml(file: ConfigFile) -> bool:
    """Return whether a file is meant as etcd's YAML rather than quorumlog's TOML."""
    return not file.is_toml() and (file.path.endswith((".yml", ".yaml")) or bool(_YAML_HEAD.match(file.text)))


def read_yaml(file: ConfigFile, own_names: Collection[str], findings: Findings) -> dict[str, SourcedValue]:
    """Return the settings by flag name. The file may also have quorumlog's settings, `own_names`."""
    import yaml  # imported late: it takes 20 ms

    try:
        content = yaml.safe_load(file.text)
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        position = f": {getattr(error, 'problem', '')} (at line {mark.line + 1})" if mark else ""
        findings.errors.append(f"{file.source}: not YAML{position}")
        return {}
    if not isinstance(content, dict | None):
        findings.errors.append(f"{file.source}: not a mapping of settings")
        return {}
    settings = {}
    for key, flag, value in _entries(file, content or {}, own_names, findings):
        if type(value) is int and flag.removeprefix("experimental-") in _DURATIONS:
            value = f"{value / 1e9:.9f}s"
        text = as_text(value)
        if text is None:
            findings.errors.append(f"{file.source}: {key} must be a string, a number or a list of strings")
        elif text:
            settings[flag] = SourcedValue(text, f"{key} in {file.path}")
    return settings


def _entries(
    file: ConfigFile, content: dict[Any, Any], own_names: Collection[str], findings: Findings
) -> Iterator[tuple[str, str, Any]]:
    """Yield the key, the flag and the value of each setting that has a value."""
    for key, value in _non_null_items(content):
        if key in FLAGS or key in own_names:
            yield key, key, value
        elif key not in _SECTIONS:
            _report_unknown(file, key, findings)
        elif not isinstance(value, dict):
            findings.errors.append(f"{file.source}: {key} must be a mapping")
        else:
            flags = _SECTIONS[key]
            for inner, inner_value in _non_null_items(value):
                if flags.get(inner):
                    yield f"{key}.{inner}", flags[inner], inner_value
                elif inner in flags:
                    findings.warnings.append(f"{key}.{inner} in {file.path} has no effect")
                else:
                    hint = did_you_mean(inner, flags)
                    findings.errors.append(f"{file.source}: {key} has no setting {inner}{hint}")


def _non_null_items(mapping: dict[Any, Any]) -> Iterator[tuple[str, Any]]:
    return ((str(key), value) for key, value in mapping.items() if value is not None)


def _report_unknown(file: ConfigFile, key: str, findings: Findings) -> None:
    """Report an unknown key. etcd skips them, so real files keep some from older versions. Only a likely typo
    of a setting that matters is an error."""
    import difflib  # imported late: it takes 5 ms

    nearest = difflib.get_close_matches(key.lower(), [*FLAGS, *_SECTIONS], n=1, cutoff=0.8)
    if nearest and not isinstance(FLAGS.get(nearest[0], Implemented()), NoEffect):
        findings.errors.append(f"{file.source}: unknown setting {key}: did you mean '{nearest[0]}'?")
    else:
        findings.warnings.append(f"{key} in {file.path} is unknown and has no effect")
