"""The live view's own messages, in English and Chinese. Node and command output is not translated."""


class Text(str):
    """An English message that carries its translation, even when passed to an exception."""

    chinese: str

    def __new__(cls, english: str, chinese: str) -> Text:
        text = super().__new__(cls, english)
        text.chinese = chinese
        return text


def in_chinese(error: Exception) -> str:
    """Return an error's Chinese message, or quote the original if there is no translation."""
    match error.args:
        case [Text() as text]:
            return text.chinese
    return f"操作失败，原始消息：{error}"
