"""The house rules as functions: each takes one file and returns what is wrong with it, as sentences.

What ruff, mypy and import-linter can say is said in pyproject.toml; here is the rest. Every rule has a test
that feeds it a bad file (test_rules.py), since a rule that cannot fail protects nothing.
"""

import ast
import os
import re
import tomllib
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from tests.support import ROOT

FUNCTION_LINES_MAX = 70
"""From `def` to the last line, docstring included (TigerBeetle's limit)."""

LAYERS = ("raft", "kvstore", "coordinator", "quorumlog_server", "quorumlog_cli", "packages")


class Source(NamedTuple):
    """One file of the project: its path from the root, with slashes, and its text."""

    path: str
    text: str

    @property
    def layer(self) -> str:
        return self.path.split("/", 1)[0]

    @property
    def is_python(self) -> bool:
        first_line = self.text.split("\n", 1)[0]
        return self.path.endswith(".py") or (first_line.startswith("#!") and "python" in first_line)

    @property
    def is_shell(self) -> bool:
        first_line = self.text.split("\n", 1)[0]
        return self.path.endswith(".sh") or (first_line.startswith("#!") and "bash" in first_line)

    @property
    def is_program(self) -> bool:
        """A program may speak to its standard output; a library may not."""
        is_entry_point = self.path.endswith(("/__main__.py", "/cli.py"))
        return self.layer not in LAYERS or self.layer == "quorumlog_cli" or is_entry_point


type Rule = Callable[[Source], Iterator[str]]

_SKIPPED_DIRECTORIES = {"__pycache__", "build", "dist", "node_modules"}
_HIDDEN_AND_OURS = {".ci", ".github", ".gitignore"}


def read_tree(root: Path = ROOT) -> list[Source]:
    """Return every text file of the project but what is generated. Needs no version control."""
    sources = []
    for place, directories, files in os.walk(root):
        directories[:] = [each for each in directories if _is_ours(each)]  # it enters no others
        for name in files:
            if not _is_ours(name) or re.search(r"_pb2\.pyi?$", name):
                continue
            if name.endswith(".c") and f"{name[:-2]}.pyx" in files:
                continue  # Cython made it
            path = Path(place, name)
            try:
                text = path.read_text(encoding="utf-8")
            except UnicodeDecodeError:
                continue  # binary test data
            sources.append(Source(path.relative_to(root).as_posix(), text))
    return sorted(sources)


def _is_ours(name: str) -> bool:
    if name.startswith("."):
        return name in _HIDDEN_AND_OURS
    return name not in _SKIPPED_DIRECTORIES and not name.endswith(".egg-info")


@lru_cache(maxsize=1)  # all rules are held against one file before the next
def _nodes_by_type(source: Source) -> dict[type[ast.AST], list[Any]]:
    nodes = defaultdict(list)
    for node in ast.walk(ast.parse(source.text, source.path)):
        nodes[type(node)].append(node)
    return nodes


def _nodes[Node: ast.AST](source: Source, *types: type[Node]) -> list[Node]:
    """Return the syntax nodes of these types."""
    nodes = _nodes_by_type(source)
    return [node for each in types for node in nodes.get(each, ())]


def _dotted(node: ast.expr) -> str:
    """Return the name that is called or read, as `os.path.join`; "" if `node` is more than a name."""
    if isinstance(node, ast.Attribute):
        owner = _dotted(node.value)
        return f"{owner}.{node.attr}" if owner else ""
    return node.id if isinstance(node, ast.Name) else ""


def _imports(source: Source) -> Iterator[tuple[int, str, str | None]]:
    """Yield (line, module, name) for each import; name is None for `import module`."""
    for node in _nodes(source, ast.Import):
        for alias in node.names:
            yield node.lineno, alias.name, None
    for imported in _nodes(source, ast.ImportFrom):
        if imported.level == 0:
            for alias in imported.names:
                yield imported.lineno, imported.module or "", alias.name


# --- size ---------------------------------------------------------------------------------------------------


def function_length(source: Source) -> Iterator[str]:
    if not source.is_python:
        return
    for node in _nodes(source, ast.FunctionDef, ast.AsyncFunctionDef):
        assert node.end_lineno is not None
        lines = node.end_lineno - node.lineno + 1
        if lines > FUNCTION_LINES_MAX:
            yield f"{source.path}:{node.lineno}: {node.name} has {lines} lines, over {FUNCTION_LINES_MAX}"


# --- layers -------------------------------------------------------------------------------------------------

CORE_MODULES = {
    "__future__",
    "bisect",
    "collections",
    "collections.abc",
    "dataclasses",
    "enum",
    "functools",
    "heapq",
    "itertools",
    "math",
    "operator",
    "random",
    "struct",
    "typing",
    "zlib",
}
"""All that the core may import besides itself. An allow-list: whatever is new has to be argued for here."""

_IMPURE_CALLS = {"print", "open", "input", "eval", "exec", "__import__", "breakpoint"}


def core_is_pure(source: Source) -> Iterator[str]:
    """The core has no loop, clock, log, file or randomness of its own. It may *hold* a random.Random, so the
    module may be imported for its type, but it neither makes one nor uses the module's hidden global one."""
    if not source.path.startswith("raft/core/"):
        return
    for line, module, name in _imports(source):
        own = module == "raft.core" or module.startswith("raft.core.")
        if not own and module not in CORE_MODULES:
            yield f"{source.path}:{line}: the core imports {module}"
        if module == "random" and name not in (None, "Random"):
            yield f"{source.path}:{line}: the core imports random.{name}"
    for awaiting in _nodes(source, ast.AsyncFunctionDef, ast.Await, ast.AsyncFor, ast.AsyncWith):
        yield f"{source.path}:{awaiting.lineno}: the core awaits"
    for node in _nodes(source, ast.Call):
        called = _dotted(node.func)
        if called in _IMPURE_CALLS:
            yield f"{source.path}:{node.lineno}: the core calls {called}"
        if called == "Random" or called.startswith("random."):
            if called in {"Random", "random.Random"} or _is_module(source, "random"):
                yield f"{source.path}:{node.lineno}: the core has randomness of its own: {called}"


def _is_module(source: Source, name: str) -> bool:
    """True if `name` is an imported module in this file and no parameter or variable hides it."""
    imported = any(module == name and item is None for _, module, item in _imports(source))
    hidden = any(node.arg == name for node in _nodes(source, ast.arg))
    return imported and not hidden


def public_names(init_source: str) -> set[str]:
    """Return what a package's __init__.py lists in __all__."""
    for node in ast.parse(init_source).body:
        if isinstance(node, ast.Assign) and [ast.unparse(target) for target in node.targets] == ["__all__"]:
            return set(ast.literal_eval(node.value))
    return set()


def raft_by_its_public_names(names: set[str]) -> Rule:
    """Layers above raft use `import raft` and `from raft import X`, with X in its __all__. Nothing deeper
    is allowed but `raft.internal`, `raft.metrics`, and `raft.release`, the rule that all layers share."""

    def rule(source: Source) -> Iterator[str]:
        if source.layer not in LAYERS or source.layer == "raft" or not source.is_python:
            return
        for line, module, name in _imports(source):
            if module in ("raft.internal", "raft.metrics", "raft.release"):
                continue
            if module.startswith("raft.") or (module == "raft" and name is not None and name not in names):
                what = f"{module}.{name}" if name else module
                yield f"{source.path}:{line}: {what} is not a public name of raft"
        for node in _nodes(source, ast.Attribute):
            if _dotted(node.value) == "raft" and node.attr not in names:
                yield f"{source.path}:{node.lineno}: raft.{node.attr} is not a public name of raft"

    return rule


def no_import_of_tests(source: Source) -> Iterator[str]:
    if source.layer not in LAYERS or not source.is_python:
        return
    for line, module, _ in _imports(source):
        is_plugin = module == "pytest" and source.path.rpartition("/")[2].startswith("pytest_")
        if module.split(".")[0] in {"tests", "bench", "pytest", "hypothesis"} and not is_plugin:
            yield f"{source.path}:{line}: the program imports {module}"


_MIRRORS = {"ngrpc", "raft", "kvstore", "coordinator", "library", "server", "cli"}
"""The folders of tests/ that each test one package."""


def tests_share_through_support(source: Source) -> Iterator[str]:
    if source.layer != "tests" or not source.is_python:
        return
    folder = source.path.split("/")[1]
    for line, module, _ in _imports(source):
        top, *below = module.split(".")
        if top != "tests" or not below:
            continue
        if below[-1].startswith("test_"):
            yield f"{source.path}:{line}: move what it needs of {module} to a module without tests"
        elif folder in {*_MIRRORS, "support"} and below[0] in _MIRRORS - {folder}:
            yield f"{source.path}:{line}: move what it needs of {module} to tests/support"


# --- what is never done -------------------------------------------------------------------------------------

_UNSAFE_MODULES = {"pickle", "marshal", "shelve", "dill", "cloudpickle"}
_UNSAFE_CALLS = {"eval", "exec", "os.system", "os.popen"}


def no_code_from_data(source: Source) -> Iterator[str]:
    """No pickle, eval or shell: whatever comes from disk, wire or command line stays data."""
    if not source.is_python:
        return
    for line, module, _ in _imports(source):
        if module.split(".")[0] in _UNSAFE_MODULES:
            yield f"{source.path}:{line}: imports {module}"
    for node in _nodes(source, ast.Call):
        called = _dotted(node.func)
        if called in _UNSAFE_CALLS:
            yield f"{source.path}:{node.lineno}: calls {called}"
        for keyword in node.keywords:
            is_false = isinstance(keyword.value, ast.Constant) and not keyword.value.value
            if keyword.arg == "shell" and not is_false:
                yield f"{source.path}:{node.lineno}: gives a command to a shell"


_WORKFLOWS = "packages/client/quorumlog/workflows/"
_INSPECTING_MODULES = {"ast", "dis", "gc", "linecache"}
_INSPECTING_NAME = re.compile(
    r"__(closure|code|globals)__|cell_contents|(ag|co|cr|f|gi|tb)_[a-z]+|_getframe|_current_frames|_fut_waiter"
    r"|currentframe|getclosurevars|getsource\w*|get_coro|(get|walk|extract)_stack"
)


_ASYNCIO_INTERNAL = re.compile(r"asyncio\.((\w+\.)*_[a-z]\w*|\w+_events\b.*)")
_PRIVATE_IN_ASYNCIO = {"_args", "_callback", "_callbacks", "_ready", "_scheduled", "_selector", "_when"}


def python_internals(source: Source) -> Iterator[tuple[int, str]]:
    """Yield each use of frames, closures, source, the garbage collector or asyncio's private names."""
    for line, module, name in _imports(source):
        is_private = _ASYNCIO_INTERNAL.fullmatch(f"{module}.{name}" if name else module)
        if is_private or module in _INSPECTING_MODULES or _INSPECTING_NAME.fullmatch(name or ""):
            yield line, name or module
    for node in _nodes(source, ast.Constant):
        if _INSPECTING_NAME.fullmatch(str(node.value)):  # as given to `getattr`
            yield node.lineno, node.value
    for node in _nodes(source, ast.Attribute):
        is_private = node.attr in _PRIVATE_IN_ASYNCIO and _dotted(node.value) != "self"
        if is_private or _INSPECTING_NAME.fullmatch(node.attr) or _ASYNCIO_INTERNAL.fullmatch(_dotted(node)):
            yield node.lineno, node.attr
    for node in _nodes(source, ast.ClassDef):
        yield from ((node.lineno, name) for name in map(_dotted, node.bases) if name.endswith("EventLoop"))


def introspection_in_one_folder(source: Source) -> Iterator[str]:
    """The workflow engine uses Python's internals only in one folder."""
    is_exempt = source.path.startswith(f"{_WORKFLOWS}introspection/")
    if source.is_python and source.path.startswith(_WORKFLOWS) and not is_exempt:
        for line, name in python_internals(source):
            yield f"{source.path}:{line}: uses {name}, which belongs in introspection/"


def annotations_are_not_strings(source: Source) -> Iterator[str]:
    """Python evaluates annotations on demand. Only names under TYPE_CHECKING need them to be strings.

    Users still write the import, so the tests of the library and of earlier releases may have it.
    """
    is_exempt = source.path.startswith(("tests/library/", "tests/compatibility/"))
    if source.is_python and not is_exempt and "\nif TYPE_CHECKING" not in source.text:
        for line, module, _ in _imports(source):
            if module == "__future__":
                yield f"{source.path}:{line}: needs no import from __future__"


def no_print_in_libraries(source: Source) -> Iterator[str]:
    if source.is_program or not source.is_python:
        return
    for node in _nodes(source, ast.Call):
        if _dotted(node.func) in {"print", "pprint", "pprint.pprint"}:
            yield f"{source.path}:{node.lineno}: a library prints"


_CLIENT_CONTEXTS = {"create_default_context", "_create_unverified_context", "PROTOCOL_TLS_CLIENT"}


def one_tls_context_for_clients(source: Source) -> Iterator[str]:
    """A second way to build a context would accept other certificates than the first."""
    is_product = source.layer in (*LAYERS, "ngrpc")
    if not is_product or not source.is_python or source.path == "packages/client/quorumlog/tls.py":
        return
    names = [(node.lineno, node.attr) for node in _nodes(source, ast.Attribute)]
    names += [(line, name) for line, _, name in _imports(source) if name]
    for line, name in names:
        if name in _CLIENT_CONTEXTS:
            yield f"{source.path}:{line}: uses {name} instead of quorumlog.tls.client_context"


_NOT_INSTALLED = re.compile(r"\b(docs|design)/[\w/-]+\.md|\bsetup\.sh\b|\b(bench|examples|tests)/\w")


def messages_name_what_is_installed(source: Source) -> Iterator[str]:
    """Who installed a package has no docs/ and no scripts. Docstrings and comments are for readers of the
    source, and may name them. So may source_tree.py, whose paths are for a program that runs from a clone."""
    if source.layer not in LAYERS or not source.is_python or str(source.path).endswith("/source_tree.py"):
        return
    docstrings = {id(node.value) for node in _nodes(source, ast.Expr)}
    for node in _nodes(source, ast.Constant):
        if isinstance(node.value, str) and id(node) not in docstrings:
            for found in _NOT_INSTALLED.finditer(node.value):
                yield f"{source.path}:{node.lineno}: a message names {found[0]}, which is not installed"


# --- words --------------------------------------------------------------------------------------------------
# The patterns are written so that they do not match themselves: this file is checked too.

_UNFINISHED = re.compile(r"\b(TO[D]O|FIX[M]E|XX[X]|HAC[K])\b")
_UNFINISHED_CODE = re.compile(
    r"(NotImplemented[E]rror|\bplace[h]older\b|\bfor no[w]\b|\bsimplified versio[n]\b)"
)
_MACHINE_PATH = re.compile(r"(?<![\w.])/(wor[k]|roo[t]|far[m]|tm[p]|home/[a-z]\w*|Users/[a-z]\w*)(/|\b)")
_REGISTRY = re.compile(r"(pypi\.or[g]|pythonhosted\.or[g]|npmjs\.or[g]|debian\.or[g]|index-ur[l]|/simpl[e]/)")


def _matches(source: Source, pattern: re.Pattern[str], what: str) -> Iterator[str]:
    for found in pattern.finditer(source.text):
        number = source.text.count("\n", 0, found.start()) + 1
        yield f"{source.path}:{number}: {what}: {found[0]}"


def no_unfinished_work(source: Source) -> Iterator[str]:
    yield from _matches(source, _UNFINISHED, "unfinished work")
    if source.layer in LAYERS and source.is_python:
        yield from _matches(source, _UNFINISHED_CODE, "unfinished work")


def no_expired_markers(previous: int) -> Rule:
    """What is kept for an earlier release names it, and goes when `previous` has moved on (ADR 0058)."""
    expired = re.compile(rf"[Rr]elease 0\.(?!{previous}\b)[\d.]+[\s#/]+needs[\s#/]+this")
    return lambda source: _matches(source, expired, "delete what is kept for an unsupported release")


def no_machine_paths(source: Source) -> Iterator[str]:
    yield from _matches(source, _MACHINE_PATH, "path of one machine")


def no_registry_hosts(source: Source) -> Iterator[str]:
    yield from _matches(source, _REGISTRY, "package registry")


_OUR_NAME = r"quorumlog(?:[-_](?:client|testing))?(?![\w/:-]|\.\w)"
_INSTALLER = r"\b(?:(?:pip[3x]?|uv tool)\s+(?:install|download)|(?:uv|poetry|pdm) add)"
_INSTALL_BY_NAME = re.compile(
    rf"""{_INSTALLER}\s+(?:[^\n`#;&]*?[ \t])??["']?{_OUR_NAME}"""
    r"""|\binstall\s+`["']?quorumlog(?:-client|-testing|\[)""",
    re.IGNORECASE,
)


def no_install_by_our_names(source: Source) -> Iterator[str]:
    """Our names are not published, so in a registry they could belong to anybody. Install from a path, a
    wheel or a git URL."""
    if not source.path.startswith("tests/"):  # tests may assert that a message does not say so
        yield from _matches(source, _INSTALL_BY_NAME, "asks a registry for one of our names")
    for requirement in _requirements(source):
        if re.match(_OUR_NAME, requirement, re.IGNORECASE):
            yield f"{source.path}: depends on {requirement}, which is not published"


def _requirements(source: Source) -> list[str]:
    name = source.path.rpartition("/")[2]
    if name == "pyproject.toml":
        settings = tomllib.loads(source.text)
        project = settings.get("project", {})
        groups = [
            settings.get("build-system", {}).get("requires", []),
            project.get("dependencies", []),
            *project.get("optional-dependencies", {}).values(),
        ]
        return [requirement for group in groups for requirement in group]
    return source.text.splitlines() if re.fullmatch(r"(constraints|requirements).*\.txt", name) else []


# --- pins ---------------------------------------------------------------------------------------------------


def is_pin(line: str) -> bool:
    """True for `name==version`, with at most a marker for the platform: no host, no hash, no range."""
    platform = r"((sys_platform|platform_machine) [=!]= '\w+'|python_version (<|>=) '3\.\d+')"
    marker = rf"; {platform}( (and|or) {platform})*"
    return re.fullmatch(rf"[A-Za-z0-9][A-Za-z0-9._-]*==[0-9][A-Za-z0-9.+!]*({marker})?", line) is not None


def canonical_name(name: str) -> str:
    """Return a distribution's name as PEP 503 normalizes it."""
    return re.sub(r"[-_.]+", "-", name).lower()
