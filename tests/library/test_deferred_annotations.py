"""Annotations that Python evaluates lazily. Unlike most, this module does not turn them into strings."""

import gc
import weakref
from decimal import Decimal
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

import pytest

from quorumlog.values import is_converted, parameter_types, parameters_of, result_type

if TYPE_CHECKING:
    from sqlite3 import Cursor


class Upload:
    pass


def take(cursor: Cursor, price: Decimal) -> None: ...


def decorated(function, upload=None):
    @wraps(function)
    def wrapper(*args):
        return function(*args), upload

    return wrapper


def local_function(upload):
    def work(cursor: Cursor) -> list[Cursor] | None:
        return upload

    return work


def local_method(upload):
    class Job:
        def work(self, cursor: Cursor):
            return upload

    return Job().work


def recursive_and_decorated(upload):
    @decorated
    def work(cursor: Cursor):
        return upload, work

    return work


@pytest.mark.parametrize(
    "define",
    [
        local_function,
        local_method,
        recursive_and_decorated,
        partial(decorated, take),
        lambda upload: decorated(partial(local_function(upload))),
    ],
)
def test_a_function_is_freed(define):
    upload = Upload()
    work, alive = define(upload), weakref.ref(upload)
    parameters_of(work, follow_wrapped=False)
    assert parameter_types(work)["cursor"] is Any
    is_converted(result_type(work))
    del work, upload
    gc.collect()
    assert alive() is None


@pytest.mark.parametrize("function", [take, decorated(take)])
def test_a_function_of_a_module_is_read_once(function):
    assert parameters_of(function) is parameters_of(function)
    assert parameter_types(function) == {"cursor": Any, "price": Decimal}
