"""Reads the HTML page of a history."""

import json
from html.parser import HTMLParser
from typing import Any


class Page(HTMLParser):
    """The parts of the page that a browser would find."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.text = ""
        self.blocks: list[str] = []
        self._is_in_block = False
        self.feed(text)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))
        self._is_in_block = tag in ("script", "style")
        if self._is_in_block:
            self.blocks.append("")

    def handle_endtag(self, tag: str) -> None:
        self._is_in_block = False

    def handle_data(self, data: str) -> None:
        if self._is_in_block:
            self.blocks[-1] += data
        else:
            self.text += data

    @property
    def data(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.blocks[1])
        return found
