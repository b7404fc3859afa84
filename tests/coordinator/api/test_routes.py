"""Paths and their handlers."""

import pytest

from coordinator.api.messages import Request, Response
from coordinator.api.routes import Route, Routes, Rule, WrongMethod
from coordinator.errors import NotFound


async def handler(_: Request) -> Response:
    raise AssertionError


LIST = Route("GET", "/list", None, Rule.NO_SERVICE, handler)
SHOW = Route("GET", "/list/{gid}", None, Rule.NO_SERVICE, handler)
STOP = Route("POST", "/list/{gid}/stop", None, Rule.NO_SERVICE, handler)
ROUTES = Routes([LIST, SHOW, STOP, LIST._replace(method="POST")])


@pytest.mark.parametrize(
    ("path", "route", "gid"),
    [
        ("/list", LIST, None),
        ("/l%69st", LIST, None),
        ("/list/a%2Fb", SHOW, "a/b"),
        ("/list/{gid}", SHOW, "{gid}"),
        ("/list/stop/stop", STOP, "stop"),
    ],
)
def test_a_path_has_one_route(path: str, route: Route, gid: str | None) -> None:
    request = Request(route.method, path)
    assert ROUTES.find(request) is route
    assert request.path_params.get("gid") == gid


@pytest.mark.parametrize("path", ["/", "/list/", "//list", "/list/a/go", "/list//stop"])
def test_a_path_without_a_route(path: str) -> None:
    with pytest.raises(NotFound):
        ROUTES.find(Request("GET", path))


def test_a_method_without_a_route() -> None:
    with pytest.raises(WrongMethod) as raised:
        ROUTES.find(Request("DELETE", "/list"))
    assert raised.value.allowed == "GET, POST"
