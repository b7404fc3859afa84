"""Extracts the services and steps of a run's transactions from the requests to the coordinator."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from quorumlog_cli.testing.requests import Call

_URL_FIELDS: Final = ("confirm", "cancel", "url")
"""The URL fields of a request that registers a branch."""


class Step(NamedTuple):
    """How a transaction recovers when a step's action fails. The defaults describe a TCC try."""

    has_compensation: bool = True
    has_check_back: bool = False
    can_give_up: bool = True
    """Whether failed attempts can end in a rollback."""


class Transactions:
    def __init__(self) -> None:
        self.has_any = False
        self.services: set[str] = set()
        """The host:port of each service."""
        self._steps: dict[tuple[str, str], Step] = {}

    def note(self, fields: Mapping[str, Any]) -> list[str]:
        """Process the body of a coordinator request, which may be invalid. Return its transaction ids."""
        parts = [body for body in (fields, *_dict_items(fields.get("commands"))) if "gid" in body]
        for part in parts:
            self._note_steps(str(part["gid"]), part)
        self.has_any |= bool(parts)
        return [str(part["gid"]) for part in parts]

    def _note_steps(self, gid: str, fields: Mapping[str, Any]) -> None:
        urls = [fields.get(name) for name in _URL_FIELDS]
        for number, step in enumerate(_dict_items(fields.get("steps")), 1):
            urls += step.values()
            self._steps[gid, f"{number:02}"] = Step(
                has_compensation=bool(step.get("compensate")),
                has_check_back=bool(step.get("check_back")),
                can_give_up=bool(fields.get("timeout_to_fail") or fields.get("retry_limit")),
            )
        for entry in _dict_items(fields.get("entries")):  # from a workflow's journal
            if entry.get("type") == "post":
                urls += entry.get("name"), entry.get("undo")
                branch = gid, str(entry.get("id"))
                self._steps.setdefault(branch, Step(has_compensation=bool(entry.get("undo"))))
        for url in urls:
            with suppress(ValueError):
                if (parts := urlsplit(str(url))).scheme in ("http", "https"):
                    self.services.add(parts.netloc.rpartition("@")[2])

    def get_step(self, call: Call) -> Step:
        return self._steps.get(call.branch, Step())


def _dict_items(items: object) -> list[dict[str, Any]]:
    return [item for item in items if isinstance(item, dict)] if isinstance(items, list) else []
