"""Steps and workflows that note their calls."""

import asyncio

from quorumlog import Refused, Run


class Diary:
    def __init__(self) -> None:
        self.lines: list[str] = []
        self.errors: dict[str, list[Exception]] = {}
        """What to raise before a function works."""

    def write(self, line: str) -> str:
        self.lines.append(line)
        if self.errors.get(line):
            raise self.errors[line].pop(0)
        return f"{line}!"

    def strike(self, line: str, *, result: str | None) -> None:
        self.write(f"not {line} ({result})")

    async def write_slowly(self, line: str) -> str:
        """The effect comes at once, and the result after a second."""
        result = self.write(line)
        await asyncio.sleep(1)
        return result

    @property
    def once(self) -> list[str]:
        """The lines without the repetitions that a crash may cause."""
        return [*dict.fromkeys(self.lines)]

    @property
    def standing(self) -> set[str]:
        """The lines that were not struck after they were last written."""
        found = set()
        for line in self.lines:
            if line.startswith("not "):
                found.discard(line.split()[1])
            else:
                found.add(line)
        return found


def refuse(reason: str = "no") -> None:
    raise Refused(reason)


def order_of(diary: Diary, *lines: str):
    """Return a workflow with a step for each line."""

    async def order(run: Run) -> str:
        for line in lines:
            await run.step(diary.write, line, undo=diary.strike)
        return "done"

    return order
