"""The live view's own messages, in English and Chinese. Those of nodes and commands stay as in a terminal."""

from __future__ import annotations


class Text(str):
    """An English message that carries its translation, also as the argument of an exception."""

    chinese: str

    def __new__(cls, english: str, chinese: str) -> Text:
        text = super().__new__(cls, english)
        text.chinese = chinese
        return text


def in_chinese(error: Exception) -> str:
    """Return the translation of an error, or quote one that has none."""
    match error.args:
        case [Text() as text]:
            return text.chinese
    return f"操作失败，原始消息：{error}"
