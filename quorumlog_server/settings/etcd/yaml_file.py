"""Reads etcd's configuration file. Its keys are the names of the flags, except in two sections for TLS."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import Any, Final

from quorumlog._text.typos import did_you_mean
from quorumlog_server.settings.etcd.flags import FLAGS, Implemented, NoEffect
from quorumlog_server.settings.sources import ConfigFile, Findings, Given, as_text

_BEGINNING: Final = re.compile(r"(?:[ \t\r]*(?:#.*)?\n)*[ \t]*(?:---|\{|[\w-]+:\s)")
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
"""The file has these as a number of nanoseconds."""


def is_yaml(file: ConfigFile) -> bool:
    """Return whether a file is meant to be etcd's rather than ours."""
    return not file.is_toml() and (file.path.endswith((".yml", ".yaml")) or bool(_BEGINNING.match(file.text)))


def read_yaml(file: ConfigFile, own_names: Collection[str], findings: Findings) -> dict[str, Given]:
    """Return the settings by the names of their flags. The file may also have ours, `own_names`."""
    import yaml  # imported late: it takes 20 ms

    try:
        content = yaml.safe_load(file.text)
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        place = f": {getattr(error, 'problem', '')} (at line {mark.line + 1})" if mark else ""
        findings.faults.append(f"{file.source}: not YAML{place}")
        return {}
    if not isinstance(content, dict | None):
        findings.faults.append(f"{file.source}: not a mapping of settings")
        return {}
    settings = {}
    for key, flag, value in _entries(file, content or {}, own_names, findings):
        if type(value) is int and flag.removeprefix("experimental-") in _DURATIONS:
            value = f"{value / 1e9:.9f}s"
        text = as_text(value)
        if text is None:
            findings.faults.append(f"{file.source}: {key} must be a text, a number or a list of texts")
        elif text:
            settings[flag] = Given(text, f"{key} in {file.path}")
    return settings


def _entries(
    file: ConfigFile, content: dict[Any, Any], own_names: Collection[str], findings: Findings
) -> Iterator[tuple[str, str, Any]]:
    """Yield the key, the flag and the value of each setting that has a value."""
    for key, value in _with_values(content):
        if key in FLAGS or key in own_names:
            yield key, key, value
        elif key not in _SECTIONS:
            _report_unknown(file, key, findings)
        elif not isinstance(value, dict):
            findings.faults.append(f"{file.source}: {key} must be a mapping")
        else:
            flags = _SECTIONS[key]
            for inner, inner_value in _with_values(value):
                if flags.get(inner):
                    yield f"{key}.{inner}", flags[inner], inner_value
                elif inner in flags:
                    findings.warnings.append(f"{key}.{inner} in {file.path} has no effect")
                else:
                    hint = did_you_mean(inner, flags)
                    findings.faults.append(f"{file.source}: {key} has no setting {inner}{hint}")


def _with_values(mapping: dict[Any, Any]) -> Iterator[tuple[str, Any]]:
    return ((str(key), value) for key, value in mapping.items() if value is not None)


def _report_unknown(file: ConfigFile, key: str, findings: Findings) -> None:
    """etcd skips unknown keys, so real files have some of older versions. Refuse only what may be a typo in a
    setting that matters."""
    import difflib  # imported late: it takes 5 ms

    nearest = difflib.get_close_matches(key.lower(), [*FLAGS, *_SECTIONS], n=1, cutoff=0.8)
    if nearest and not isinstance(FLAGS.get(nearest[0], Implemented()), NoEffect):
        findings.faults.append(f"{file.source}: no setting is called {key}: did you mean '{nearest[0]}'?")
    else:
        findings.warnings.append(f"{key} in {file.path} is unknown, and has no effect")
