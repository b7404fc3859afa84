"""Workflow schedule endpoints. Services define schedules; operators list and change them."""

from typing import Final

from coordinator import cron
from coordinator.api import bodies
from coordinator.api.access import Role
from coordinator.api.answers import answer
from coordinator.api.fields import Fields
from coordinator.api.messages import Handler, Request, Response
from coordinator.api.routes import Route, Rule
from coordinator.api.views import Json, rfc3339
from coordinator.coordinator import Coordinator
from coordinator.errors import BadRequest
from coordinator.storage.workflows import Schedule
from quorumlog._protocol.commands import read_arguments, read_limits, read_name

ITEM_PATH: Final = "/v1/schedules/{name}"
CRON_CHARACTERS_MAX: Final = 256
"""Enough to list every minute and every hour."""


class Schedules:
    def __init__(self, coordinator: Coordinator) -> None:
        self._schedules = coordinator.workflows.schedules

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/v1/workflows/schedule", Role.SUBMIT, Rule.SERVICE_IN_BODY, self.put),
            Route("POST", "/v1/workflows/unschedule", Role.SUBMIT, Rule.SERVICE_IN_BODY, self.withdraw),
            Route("GET", "/v1/schedules", Role.READ, Rule.IN_HANDLER, self.show),
            *(
                Route("POST", f"{ITEM_PATH}/{action}", Role.OPERATE, Rule.IN_HANDLER, self._handler(action))
                for action in CHANGES
            ),
        ]

    async def put(self, request: Request) -> Response:
        body = bodies.read_body(request)
        missed = body.text("missed")
        if missed not in cron.MISSED:
            raise BadRequest(f"missed must be one of {', '.join(cron.MISSED)}")
        schedule = Schedule(
            read_name(body, "service"),
            read_name(body, "function"),
            read_arguments(body),
            _cron(body),
            read_name(body, "zone"),
            missed,  # type: ignore[arg-type]
            *read_limits(body),
        )
        await self._schedules.put(_name(body), schedule, request.scope)
        return answer({})

    async def withdraw(self, request: Request) -> Response:
        body = bodies.read_body(request)
        await self._schedules.remove(_name(body), read_name(body, "service"), scope=request.scope)
        return answer({})

    async def show(self, request: Request) -> Response:
        by_name = await self._schedules.all(request.scope)
        return answer({"schedules": [view(name, schedule) for name, schedule in by_name.items()]})

    def _handler(self, action: str) -> Handler:
        async def change(request: Request) -> Response:
            name = request.path_params["name"]
            if action == "pause":
                await self._schedules.pause(name, request.caller, request.scope)
            elif action == "resume":
                await self._schedules.resume(name, request.scope)
            else:
                await self._schedules.remove(name, scope=request.scope)
            return await self.show(request)

        return change


CHANGES: Final = ("pause", "resume", "remove")


def _name(body: Fields) -> str:
    name = read_name(body, "schedule")
    if " " in name or "/" in name:
        raise BadRequest("a schedule name cannot contain spaces or slashes, since it prefixes workflow ids")
    return name


def _cron(body: Fields) -> str:
    line = body.text("cron")
    if not 0 < len(line) <= CRON_CHARACTERS_MAX:
        raise BadRequest(f"cron must have 1 to {CRON_CHARACTERS_MAX} characters")
    return line


def view(name: str, schedule: Schedule) -> Json:
    return {
        "name": name,
        "service": schedule.service,
        "workflow": schedule.function,
        "cron": schedule.cron,
        "zone": schedule.zone,
        "missed": schedule.missed,
        "next": None if schedule.paused else rfc3339(schedule.due * 1000),
        "paused_by": schedule.paused,
    }
