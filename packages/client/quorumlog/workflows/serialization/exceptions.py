"""Takes exceptions apart, and rebuilds them without calling their constructors."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from types import GetSetDescriptorType, MemberDescriptorType
from typing import Any, ClassVar, Final

from ...errors import RolledBack
from ..signals import NotRecorded

TEXT_CHARACTERS_MAX: Final = 10_000
"""The limit on an error's stored message, and on all its stored attributes together."""


def text_of(error: BaseException) -> str:
    """Return the message of an error, in a form that can be stored."""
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


def lost_attributes(error: BaseException) -> Collection[str]:
    return error._lost if isinstance(error, _Rebuilt) else ()


def subclasses_of[Kind: BaseException](kind: type[Kind]) -> Iterator[type[Kind]]:
    """Yield the subclasses of a class that exist now, oldest first."""
    for subclass in type.__subclasses__(kind):
        if not issubclass(subclass, _Rebuilt):
            yield subclass
            yield from subclasses_of(subclass)


def rebuild(
    kinds: Sequence[type[BaseException]],
    message: str,
    attributes: Mapping[str, Any],
    lost: Collection[str],
    members: Sequence[BaseException] = (),
    name: str = "",
) -> Any:
    """Return an error that is an instance of all `kinds`, with a message and attributes.

    Reading one of the `lost` attributes raises. That takes a subclass of the same name, as does a message
    that the class does not compute from these attributes. `members` are those of an exception group, and
    `name` is that of a class that no longer exists.
    """
    kind, attributes = kinds[0], {"args": (message,), **attributes}
    if len(kinds) == 1 and not (lost or name):
        with suppress(Exception):
            error = _create(kind, message, members)
            for key, value in attributes.items():
                _set(error, key, value)
            if text_of(error) == message:
                return error
    # Class attributes hide the slots and the fields in C, so that the instance's dict counts.
    namespace: dict[str, Any] = dict.fromkeys(attributes.keys() - {"args"})
    namespace |= {"__module__": kind.__module__, "__qualname__": name or kind.__qualname__}
    namespace |= {"_original": kind, "_message": message, "_lost": frozenset(lost)}
    name = name.rpartition(".")[2] or kind.__name__
    try:
        error = _create(type(name, (_Rebuilt, *kinds), namespace), message, members)
    except Exception:  # a compiled class such as pydantic's ValidationError, which `isinstance` still finds
        base = next(each for each in kind.__mro__ if each.__module__ == "builtins")
        namespace["_lost"] |= {key for key in dir(kind) if key[:2] != "__"} - {*dir(base), *attributes}
        namespace["__class__"] = property(lambda _: kind)
        error = _create(type(name, (_Rebuilt, base), namespace), message, members)
    BaseException.__init__(error, *attributes["args"])
    vars(error).update({key: value for key, value in attributes.items() if key != "args"})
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


class _Rebuilt:
    """The first base of a rebuilt error that lacks some of its attributes."""

    _original: ClassVar[type[BaseException]]
    _message: ClassVar[str]
    _lost: ClassVar[frozenset[str]]

    def __str__(self) -> str:
        return self._message

    def __getattribute__(self, name: str) -> Any:
        if name in type(self)._lost:
            raise NotRecorded(
                f"the attribute `{name}` of this {type(self).__name__} is not in the journal, since it is an"
                " object, is too large, or may be a credential. Read it inside the step, and return it or"
                " raise an error that has it as a number or a short string"
            )
        return super().__getattribute__(name)
