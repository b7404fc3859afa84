"""Takes exceptions apart, and rebuilds them without calling their constructors."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from types import GetSetDescriptorType, MemberDescriptorType, prepare_class
from typing import Any, ClassVar, Final

from ...errors import RolledBack
from ..introspection.lines import is_logging
from ..signals import NotRecorded

TEXT_CHARACTERS_MAX: Final = 10_000
"""The limit on an error's stored message, and on all its stored attributes together."""
CAUSE: Final = "__cause__"
MESSAGE: Final = "<message>"
"""The name of an error's message among its lost attributes."""

REASONS: Final = {
    "object": "it is an object or a collection",
    "unstorable": "it cannot be stored",
    "large": "it is too large",
    "credential": "it may be a credential",
    "content": "it is named like a content, such as a body or an output, which may hold secrets",
    "link": "it has a URL whose query or user may be a credential",
    "cause": "an error inside a refusal keeps only its class",
    "": "it is an object, is too large, or may be a credential",
}
"""Why an attribute was lost, by the word that journals store. Release 0.14.0 stored none."""

type Lost = Mapping[str, str]
"""The names of an error's lost attributes, each with a key of `REASONS`."""


def text_of(error: BaseException) -> str:
    """Return the message of an error, in a form that can be stored."""
    if isinstance(error, _Rebuilt) and MESSAGE in error._lost:
        return error._message
    text = error.reason if isinstance(error, RolledBack) else str(error)
    return text[:TEXT_CHARACTERS_MAX].encode(errors="replace").decode()


def class_of(error: BaseException) -> type[BaseException]:
    """Return the class of an error, or the class that it stands for if it was rebuilt."""
    return error._original if isinstance(error, _Rebuilt) else type(error)


def attributes_of(error: BaseException) -> dict[str, Any]:
    """Return the state of an error, also what its class keeps in slots or in C. No property is called."""
    found: dict[str, Any] = {}
    for kind in type(error).__mro__:
        for name, member in vars(kind).items():
            if isinstance(member, MemberDescriptorType | GetSetDescriptorType) and not name.startswith("__"):
                with suppress(Exception):  # it is not set
                    found[name] = member.__get__(error)
    return found | {name: value for name, value in vars(error).items() if not name.startswith("__")}


def lost_attributes(error: BaseException) -> Lost:
    return error._lost if isinstance(error, _Rebuilt) else {}


def subclasses_of[Kind: BaseException](kind: type[Kind]) -> Iterator[type[Kind]]:
    """Yield the subclasses of a class that exist now, oldest first."""
    for subclass in type.__subclasses__(kind):
        if not issubclass(subclass, _Rebuilt):
            yield subclass
            yield from subclasses_of(subclass)


def rebuild[Error: BaseException](
    kinds: Sequence[type[Error]],
    message: str,
    attributes: Mapping[str, Any],
    lost: Lost | list[str],
    members: Sequence[BaseException] = (),
    name: str = "",
    *,
    step: str,
    is_equal: bool,
) -> Error:
    """Return an error that is an instance of all `kinds`, with a message, attributes and perhaps a `CAUSE`.

    Reading one of the `lost` attributes raises. That takes a subclass of the same name, as does a message
    that the class does not compute from these attributes. `members` are those of an exception group, `name`
    is that of a class that no longer exists, and `step` is the id of the step that has raised the error.

    With `is_equal`, that subclass equals the class. It did not in release 0.14.0, whose journals must keep
    their branches.
    """
    kind, attributes = kinds[0], {"args": (message,), **attributes}
    lost = dict.fromkeys(lost, "") if isinstance(lost, list) else lost
    if len(kinds) == 1 and not (lost or name):
        with suppress(Exception, NotRecorded):
            error: Error = _create(kind, message, members)
            for key, value in attributes.items():
                _set(error, key, value)
            if text_of(error) == message:
                return error
    # Class attributes hide the slots and the fields in C, so that the instance's dict counts.
    namespace: dict[str, Any] = dict.fromkeys(attributes.keys() - {"args", CAUSE})
    namespace |= {"__module__": kind.__module__, "__qualname__": name or kind.__qualname__}
    namespace |= {"_original": kind, "_message": message, "_lost": lost, "_step": step}
    if is_equal and lost and hasattr(kind, "__getattr__"):
        namespace["__getattr__"] = _forward
    is_equal, name = is_equal and not name, name.rpartition(".")[2] or kind.__name__

    def create(*bases: type) -> Any:
        metaclass = prepare_class(name, bases)[0]
        subclass = (_with_equality(metaclass) if is_equal else metaclass)(name, (_Rebuilt, *bases), namespace)
        return _create(subclass, message, members)

    try:
        error = create(*kinds)
    except Exception:  # a compiled class such as pydantic's ValidationError, which `isinstance` still finds
        base = next(each for each in kind.__mro__ if each.__module__ == "builtins")
        methods = {key for key in dir(kind) if key[:2] != "__"} - {*dir(base), *attributes}
        namespace["_lost"] = dict.fromkeys(methods, "unstorable") | dict(lost)
        namespace["__class__"] = property(lambda _: kind)
        error = create(base)
    BaseException.__init__(error, *attributes.pop("args"))
    for key, value in attributes.items():
        _set(error, key, value)
    return error


def _create(kind: Any, message: str, members: Sequence[BaseException]) -> Any:
    if members:
        return ExceptionGroup.__new__(kind, message.rpartition(" (")[0], members)  # type: ignore[type-var]
    try:
        return kind.__new__(kind)
    except TypeError:  # its `__new__` needs the constructor's arguments
        return next(each for each in kind.__mro__ if each.__module__ == "builtins").__new__(kind)


def _set(error: BaseException, name: str, value: Any) -> None:
    if not isinstance(getattr(type(error), name, None), MemberDescriptorType | GetSetDescriptorType):
        vars(error)[name] = value
    elif value is not None or getattr(error, name, name) is not None:  # OSError would print a None
        object.__setattr__(error, name, value)  # it may be a frozen dataclass


@cache
def _with_equality(metaclass: type) -> type:
    """Return a metaclass whose classes are found by `==`, by `in` and in tables, like their originals."""
    methods = {
        "__eq__": lambda kind, other: kind is other or kind._original == other,
        "__hash__": lambda kind: hash(kind._original),
    }
    return type(metaclass)(metaclass.__name__, (metaclass,), methods)


class _Rebuilt:
    """The first base of a rebuilt error that lacks some of its attributes."""

    _original: ClassVar[type[BaseException]]
    _message: ClassVar[str]
    _lost: ClassVar[Lost]
    _step: ClassVar[str]

    def __str__(self) -> str:
        if MESSAGE in self._lost:
            _halt_unless_logged(self, "the message", self._lost[MESSAGE])
        return self._message

    def __repr__(self) -> str:
        with suppress(Exception, NotRecorded):
            return super().__repr__()
        return f"{type(self).__name__}({self._message!r})"

    def __getattribute__(self, name: str) -> Any:
        if name not in type(self)._lost:
            return super().__getattribute__(name)
        _halt_unless_logged(self, f"the attribute `{name}`", type(self)._lost[name])
        return (self._message,) if name == "args" else None


def _forward(error: Any, name: str) -> Any:
    """Call the `__getattr__` of a rebuilt error's class, which may forward to an attribute that is lost."""
    try:
        return error._original.__getattr__(error, name)
    except AttributeError:
        raise
    except Exception, NotRecorded:
        if not name.startswith("__"):  # `copy` and others look for optional methods
            _halt_unless_logged(error, f"the attribute `{name}`", "unstorable")
    raise AttributeError(name)


def _halt_unless_logged(error: _Rebuilt, part: str, reason: str) -> None:
    """Raise NotRecorded for a lost part, unless it is read for a log or a traceback, which decide nothing."""
    if not is_logging(up_to=_Rebuilt.__repr__):
        text = f"{part} of this {type(error).__name__} is not in the journal, since {REASONS[reason]}"
        raise NotRecorded(text, error._step)
