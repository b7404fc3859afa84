"""Selects the facts about names and flags that the manual shows."""

import re
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from tests.compatibility.surface import signatures
from tests.compatibility.surface.facts import as_call, code_words, path_of, words_in
from tests.compatibility.surface.names import MODULES


def words(root: Path) -> set[str]:
    """Return the words of the manual's code, headings and examples. The pages on upgrading do not count,
    since they show former names."""
    pages = [root / "README.md", root / "ngrpc/README.md", *root.glob("docs/**/*.md")]
    texts = [page.read_text("utf-8") for page in pages if "upgrad" not in str(page.relative_to(root))]
    headings = [heading for text in texts for heading in re.findall(r"(?m)^#+ .*", text)]
    programs = [*root.glob("docs/examples/**/*.py"), *root.glob("examples/**/*.py")]
    examples = [program.read_text("utf-8") for program in programs]
    return set().union(*map(code_words, texts), *map(words_in, headings + examples))


def shown_names(facts: Iterable[str], words: Collection[str]) -> Iterator[str]:
    """Yield the facts about the names that are among the words, as is their class. An enum keeps all its
    members, and a signature only the optional keywords that are among the words."""

    def is_shown(path: str) -> bool:
        owner, _, name = path.rpartition(".")
        return name in words and (owner in MODULES or is_shown(owner))

    for fact in facts:
        path, base = path_of(fact), fact.partition(" is caught as ")[2]
        is_member = " = " in fact and is_shown(path.rpartition(".")[0])
        if not (is_shown(path) or is_member) or (base and base not in words):
            continue
        if call := as_call(fact):
            signature = signatures.from_text(call[1])
            kept = [
                each
                for each in signature.parameters.values()
                if each.name in words or each.kind != each.KEYWORD_ONLY or each.default is each.empty
            ]
            yield call[0] + signatures.to_text(signature.replace(parameters=kept))
        else:
            yield fact


def shown_flags(facts: Iterable[str], words: Collection[str]) -> Iterator[str]:
    return (fact for fact in facts if all(word in words for word in fact.split() if word != "VALUE"))
