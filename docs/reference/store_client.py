"""The reference of `kvstore.client`, from the signatures and docstrings of its public names.

It reads the source, since the docstrings of fields and constants do not exist at run time.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator, Sequence
from importlib import import_module
from typing import Final

import kvstore.client
from docs.reference.markup import WIDTH, blocks, code, items, link

SECTIONS: Final = {
    "Clients": ("client", "sync"),
    "Transactions on keys": ("transaction", "attempts"),
    "Operations": ("operations", "key_ranges"),
    "Results": ("results", "watch"),
    "History and undo": ("history", "undo"),
    "Leases, locks and services": ("lease", "lock", "service", "registry"),
    "Semi-sync": ("acks", "ack_policy"),
    "Users and roles": ("auth",),
    "Errors": ("errors", "connection"),
}
"""The modules whose public names each section describes."""

INTERNAL_METHODS: Final = {"metadata", "to_request"}
"""They convert a value for the wire, and only the client calls them."""

_MODULE_PREFIX: Final = re.compile(r"\b(acks|kvstore\.client|results|wire)\.")
_OBVIOUS_ANNOTATION: Final = re.compile(
    r"""
      :\ (?: bool(?==(?:True|False)) | int(?==\d) | str(?==') )   # the default shows it
    | (?<=\btimeout_s) :\ float\ \|\ None                         # the page's introduction has these
    | (?<=\back) :\ AckWish\ \|\ None
    """,
    re.VERBOSE,
)
_ANNOTATED_DEFAULT: Final = re.compile(r"(: (?:[^:=,\[]|\[[^:=]*\])+)=")
"""An annotation and the `=` after it. A comma outside its brackets begins the next parameter."""

Function = ast.FunctionDef | ast.AsyncFunctionDef


def store_client_page() -> Iterator[str]:
    type_checking = next(each for each in parse("kvstore.client") if isinstance(each, ast.If))
    imports = [each for each in type_checking.body if isinstance(each, ast.ImportFrom)]
    exports = {str(each.module): {alias.name for alias in each.names} for each in imports}
    modules = {name.rpartition(".")[2]: name for name in exports}
    yield "\n".join(f"* {link(title, title)}" for title in SECTIONS)
    for title, names in SECTIONS.items():
        bodies = [(parse(modules[name]), exports[modules[name]]) for name in names]
        yield f"## {title}"
        yield items(text for body, public in bodies for name, text in variables(body) if name in public)
        for body, public in bodies:
            for node in body:
                if isinstance(node, ast.ClassDef) and node.name in public:
                    yield from class_section(node)
                elif isinstance(node, Function) and node.name in public:
                    yield from function_section("###", node.name, node)


def parse(module: str) -> list[ast.stmt]:
    return ast.parse(inspect.getsource(import_module(module))).body


def class_section(node: ast.ClassDef) -> Iterator[str]:
    methods = [each for each in node.body if isinstance(each, Function)]
    public = [each for each in methods if not each.name.startswith("_") and each.name not in INTERNAL_METHODS]
    properties = [each for each in public if "property" in map(ast.unparse, each.decorator_list)]
    yield f"### {node.name}"
    if node.name == "Client":  # SyncClient takes the same, and users construct no other with an __init__
        yield from (code(signature(node.name, each), "python") for each in methods if each.name == "__init__")
    yield from blocks(docstring(node.name, node))
    if bases := [name for name in map(ast.unparse, node.bases) if name in kvstore.client.__all__]:
        yield f"A subclass of {', '.join(link(f'`{name}`', name) for name in bases)}."
    attributes = [
        pair for each in methods if each.name == "__init__" for pair in variables(each.body, "self")
    ]
    fields = [text for name, text in [*variables(node.body), *attributes] if not name.startswith("_")]
    fields += [property_item(node.name, each) for each in properties]
    public = [each for each in public if each not in properties]
    if node.name == "Client":  # other pages link to its methods
        yield items(fields)
        for each in public:
            yield from function_section("####", f"{node.name}.{each.name}", each)
    else:
        yield items([*fields, *(method_item(node.name, each) for each in public)])


def function_section(level: str, name: str, node: Function) -> Iterator[str]:
    yield f"{level} {name}"
    yield code(definition(node), "python")
    yield from blocks(docstring(name, node))


def definition(node: Function) -> str:
    return signature(f"{'async def' if isinstance(node, ast.AsyncFunctionDef) else 'def'} {node.name}", node)


def method_item(owner: str, node: Function) -> str:
    return f"`{definition(node)}`: {docstring(f'{owner}.{node.name}', node)}"


def property_item(owner: str, node: Function) -> str:
    return f"`{node.name}: {unparse(node.returns)}`: {docstring(f'{owner}.{node.name}', node)}"


def variables(body: Sequence[ast.stmt], owner: str = "") -> Iterator[tuple[str, str]]:
    """Yield the name and description of each field, constant and type alias, or attribute of `owner`."""
    for node, following in zip(body, [*body[1:], None], strict=True):
        if isinstance(node, ast.Assign | ast.AnnAssign):
            target = node.target if isinstance(node, ast.AnnAssign) else node.targets[0]
            prefix, _, name = ast.unparse(target).rpartition(".")
            if prefix != owner or is_forwarded_method(node):
                continue
            annotation = f": {unparse(node.annotation)}" if isinstance(node, ast.AnnAssign) else ""
            is_computed = owner or isinstance(node.value, ast.Call)
            value = "" if is_computed or node.value is None else f" = {unparse(node.value)}"
            text = f"`{name}{annotation}{value}`"
            if isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant):
                text += f": {following.value.value!s}"
            yield name, text


def is_forwarded_method(node: ast.Assign | ast.AnnAssign) -> bool:
    """Whether this is like `put = _blocking(Client.put)`. The page describes such a method under `Client`."""
    return isinstance(node.value, ast.Call) and any(
        unparse(each).startswith("Client.") for each in node.value.args
    )


def signature(name: str, node: Function) -> str:
    """Return a signature without `self`, wrapped between its parameters."""
    parameters = unparse(node.args).removeprefix("self").removeprefix(", ")
    parameters = _ANNOTATED_DEFAULT.sub(r"\1 = ", _OBVIOUS_ANNOTATION.sub("", parameters))
    result = "" if node.name == "__init__" else f" -> {unparse(node.returns)}"
    line = f"{name}({parameters}){result}"
    if len(line) <= WIDTH:
        return line
    unbreakable = parameters.replace(" ", "\0").replace(",\0", ", ")
    wrapped = textwrap.fill(unbreakable, WIDTH, initial_indent="    ", subsequent_indent="    ")
    return f"{name}(\n{wrapped}\n){result}".replace("\0", " ")


def unparse(node: ast.AST | None) -> str:
    """Return code without the prefixes of the client's modules, since users import all names from one."""
    return _MODULE_PREFIX.sub("", ast.unparse(node)) if node else "None"


def docstring(name: str, node: ast.ClassDef | Function) -> str:
    text = ast.get_docstring(node)
    if not text:
        raise ValueError(f"{name} has no docstring")
    return text
