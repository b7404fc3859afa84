"""Finds the facts that are no longer true."""

import re
from collections.abc import Collection, Iterable, Iterator

from tests.compatibility.surface.signatures import accepts_calls_of, from_text


def broken(facts: Iterable[str], current: Collection[str], announced: Collection[str] = ()) -> Iterator[str]:
    """Yield a message for each fact that is not among the current ones. A signature may have grown. A name,
    a parameter, a command or a flag may be gone, with all that belongs to it, if it is `announced`."""
    signatures = dict(filter(None, map(as_call, current)))
    existing = {tuple(parts[: end + 1]) for parts in map(_parts, current) for end in range(len(parts))}
    for fact in facts:
        if fact in current:
            continue
        parts, (name, old) = _parts(fact), as_call(fact) or ("", "")
        prefixes = (tuple(parts[: end + 1]) for end in range(len(parts)))
        if gone := next((prefix for prefix in prefixes if prefix not in existing), None):
            is_word = "." not in path_of(fact) and not gone[-1].startswith("-")
            removed = " ".join(gone[1:][-2:]) if is_word else gone[-1]  # `add` does not name `member add`
            if removed not in announced:
                yield f"the changelog does not name `{removed}`, which is gone from {' '.join(gone[:-1])}"
        elif name not in signatures:
            yield f"no longer true: {fact}"
        else:
            was, now = from_text(old), from_text(signatures[name])
            kept = (
                each for key, each in was.parameters.items() if key in now.parameters or key not in announced
            )
            if not accepts_calls_of(now, was.replace(parameters=kept)):
                yield f"{fact} has become {signatures[name]}"


def _parts(fact: str) -> list[str]:
    """Return what a fact is about, from the outside in: the parts of a dotted name, or of a command line."""
    return path_of(fact).split(".") if "." in path_of(fact) or as_call(fact) else fact.split()


def path_of(fact: str) -> str:
    return re.split(r"[ (:]", fact)[0]


def as_call(fact: str) -> tuple[str, str] | None:
    """Return the name and the signature, if the fact is one about a call."""
    name, parenthesis, rest = fact.partition("(")
    return (name, parenthesis + rest) if parenthesis and " " not in name else None


def words_in(text: str) -> set[str]:
    """Return the identifiers, commands and flags in a text, and each pair of words."""
    patterns = r"\w+", r"[\w-]+", r"(?<![\w-])(?=([\w-]+ [\w-]+))"
    return {word for pattern in patterns for word in re.findall(pattern, text)}


def code_words(markdown: str) -> set[str]:
    return words_in(" ".join(re.findall(r"(?s)```.*?```|`[^`\n]+`", markdown)))
