"""The same text file as different editors save it."""

import codecs
from collections.abc import Callable
from typing import Final

SAVED: Final[dict[str, Callable[[str], bytes]]] = {
    "byte-order mark": lambda text: codecs.BOM_UTF8 + text.encode(),
    "UTF-16": lambda text: codecs.BOM_UTF16_LE + text.encode("utf-16-le"),
    "UTF-16 of large computers": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "Windows line ends": lambda text: text.replace("\n", "\r\n").encode(),
    "UTF-16 with Windows line ends": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "blank lines at the end": lambda text: text.encode() + b"\n  \n\n",
    "no line end": lambda text: text.removesuffix("\n").encode(),
}
"""Each gives the bytes of a file with this text."""
