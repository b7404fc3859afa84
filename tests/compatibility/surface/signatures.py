"""Signatures as text, and whether a signature accepts the calls of an earlier one."""

import ast
from inspect import Parameter, Signature

_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


def to_text(signature: Signature) -> str:
    """Return the signature without annotations, and with `...` for each default."""
    parameters = [
        Parameter(each.name, each.kind, default=each.empty if each.default is each.empty else ...)
        for each in signature.parameters.values()
    ]
    return str(Signature(parameters)).replace("=Ellipsis", "=...")


def from_text(text: str) -> Signature:
    found = ast.parse(f"def f{text}: pass").body[0].args
    positional = [
        *((each, Parameter.POSITIONAL_ONLY) for each in found.posonlyargs),
        *((each, Parameter.POSITIONAL_OR_KEYWORD) for each in found.args),
    ]
    defaults = [None] * (len(positional) - len(found.defaults)) + found.defaults
    declared = [
        *((*each, default) for each, default in zip(positional, defaults, strict=True)),
        (found.vararg, Parameter.VAR_POSITIONAL, None),
        *(
            (each, Parameter.KEYWORD_ONLY, default)
            for each, default in zip(found.kwonlyargs, found.kw_defaults, strict=True)
        ),
        (found.kwarg, Parameter.VAR_KEYWORD, None),
    ]
    return Signature(
        [
            Parameter(each.arg, kind, default=... if default else Parameter.empty)
            for each, kind, default in declared
            if each
        ]
    )


def accepts_calls_of(new: Signature, old: Signature) -> bool:
    """Try the extreme calls: with all arguments or only the required ones, by position or by keyword."""
    named = [each for each in old.parameters.values() if each.kind not in _VARIADIC]
    required = [each for each in named if each.default is each.empty]
    return all(
        _binds(new, given, by_position)
        for given in (named, required)
        for by_position in (_POSITIONAL, (Parameter.POSITIONAL_ONLY,))
    )


def _binds(signature: Signature, given: list[Parameter], by_position: tuple[int, ...]) -> bool:
    """Whether the call is valid, and each argument still reaches the parameter of its name."""
    positional = [each.name for each in given if each.kind in by_position]
    keywords = {each.name: each.name for each in given if each.kind not in by_position}
    try:
        bound = signature.bind(*positional, **keywords).arguments
    except TypeError:
        return False
    return all(bound.get(name) == name for name in positional if name in signature.parameters)
