"""Programs in the styles of people who have not read the reference. Each waits once, for the event "go"."""

import asyncio
import errno
import json
import subprocess
import urllib.error
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from http import HTTPStatus
from typing import Any
from unittest.mock import AsyncMock
from zoneinfo import ZoneInfo

from django.core.mail import EmailMessage
from django.utils.safestring import mark_safe
from pydantic import BaseModel, SecretStr, ValidationError

from quorumlog import Refused, Retry, Run, StepFailed

ONCE = Retry(attempts=1)
EFFECTS = []
PROGRAMS, HALTS = [], {}
"""All programs, and for those that cannot be right, a part of the reason for their halt."""


def effect(*what):
    EFFECTS.append(repr(what))


def program(function):
    PROGRAMS.append(function)
    return function


def halts(reason):
    def register(function):
        HALTS[function] = reason
        return program(function)

    return register


def returning(name, step):
    """Add a program that waits after a step, and shows what it and its undo have got."""

    async def show(run: Run) -> str:
        result = await run.step(step, undo=lambda *, result: effect("undo", result), name="step")
        await run.event("go")
        return repr(result)

    show.__name__ = f"returns_{name}"
    return program(show)


# --- results ------------------------------------------------------------------------------------------------


class Ticket(BaseModel):
    seat: str
    note: str | None = None


class DayTicket(Ticket):
    day: date


class Tier(Enum):
    GOLD = 1


@dataclass
class Fare:
    euros: float
    extras: dict[str, Any] = field(default_factory=dict)


@dataclass
class Page[Item]:
    items: list[Item]
    total: Decimal = Decimal(0)


def annotated(value, annotation):
    def step():
        return value

    step.__annotations__ = {"return": annotation}
    return step


returning("a_model_from_a_lambda", lambda: Ticket(seat="7a"))
returning("a_model_from_a_mock", AsyncMock(return_value=Ticket(seat="7a")))
returning("a_model_from_a_partial", partial(Ticket, seat="7a"))
returning("an_annotated_model", annotated(Ticket(seat="7a", note="aisle"), Ticket))
returning("a_subclass", annotated([DayTicket(seat="7a", day=date(2027, 5, 1))], list[Ticket]))
returning("a_tuple", annotated(("LHR", "OSL"), tuple[str, str]))
returning("a_counter", annotated(Counter("osloo"), Counter[str]))
returning("a_defaultdict", lambda: defaultdict(list, {3: [Tier.GOLD]}))
returning("rows", annotated([{"net": Decimal("1.10")}, {"net": None}], list[dict[str, Any]]))
returning("an_integer_as_a_float", annotated(Fare(3, {"until": date(2027, 5, 1)}), Fare))
returning("the_sum_of_no_decimals", annotated(sum([]), Decimal))
returning("a_dict_that_is_no_model", annotated({"row": 7}, Ticket))
returning("a_generic_dataclass", annotated(Page[int]([1]), Page[int]))
returning("a_zero_in_a_decimal_field", annotated(Page([], 0), Page))
returning("a_time_in_utc", annotated(datetime(2027, 5, 1, tzinfo=UTC), datetime))
returning("a_rendered_template", lambda: mark_safe("<b>7a</b>"))


@program
async def renews_across_a_change_of_the_clocks(run: Run) -> str:
    start = await run.step(annotated(datetime(2027, 3, 15, tzinfo=ZoneInfo("Europe/Oslo")), datetime))
    await run.event("go")
    return (start + timedelta(days=30)).astimezone(UTC).isoformat()


@program
async def applies_only_the_fields_that_were_set(run: Run) -> None:
    change = await run.step(annotated(Ticket(seat="9c"), Ticket))
    await run.event("go")
    await run.step(effect, "update", change.model_dump(exclude_unset=True))


@program
async def gets_a_class_that_only_its_step_imports(run: Run) -> str:
    def fit():
        from statistics import linear_regression

        return linear_regression([1, 2], [3, 5])

    line = await run.step(fit)
    await run.event("go")
    return f"{line.slope} {line}"


class Login(BaseModel):
    password: SecretStr


HALTS[returning("a_secret", lambda: Login(password="hunter2"))] = "secret would arrive masked"
HALTS[returning("a_dict_for_a_model", annotated({"seat": "7a"}, Ticket))] = "Convert it to Ticket"
HALTS[returning("a_value_for_an_enum", annotated([1], list[Tier]))] = "Convert it to Tier"
HALTS[returning("text_for_a_key", annotated({"7": 1}, dict[int, int]))] = "its str would arrive as int"
HALTS[returning("a_plain_object", lambda: Money(1))] = "Convert it to JSON"
HALTS[returning("a_defaultdict_of_a_lambda", lambda: defaultdict(lambda: 1))] = "cannot be imported"

# --- errors -------------------------------------------------------------------------------------------------


class GatewayError(Exception):
    """As in SDKs, its text and its defaults hide what is missing."""

    code = response = api_key = report = None

    def __init__(self, code, **more):
        super().__init__()
        vars(self).update(more, code=code)

    def __str__(self):
        return f"the gateway says {self.code}"


class SeatTaken(Refused):
    __slots__ = ("others",)


def failing(name, make_error, look, retry=ONCE):
    """Add a program whose step fails, and that looks at the last error."""

    async def handle(run: Run) -> str:
        def step():
            effect("attempt")
            raise make_error()

        try:
            await run.step(step, retry=retry)
        except (StepFailed, Refused) as error:
            cause = error.__cause__ if isinstance(error, StepFailed) else error
        await run.event("go")
        return repr((type(cause).__name__, str(cause), look(cause)))

    handle.__name__ = f"fails_with_{name}"
    return program(handle)


def invalid_ticket():
    try:
        Ticket(seat=1)
    except ValidationError as error:
        return error


def not_found():
    with urllib.error.HTTPError("http://a/", 404, "No", None, None) as error:
        return error


def read_or_fall_back(name, error):
    try:
        return getattr(error, name, None) is None
    except Exception:
        return "the fallback"


def caused():
    error = GatewayError("down")
    error.__cause__ = ConnectionResetError(errno.ECONNRESET, "reset")
    return error


def seat_taken():
    refusal = SeatTaken("7a", 2)
    refusal.others, refusal.offer = ("7b", "7c"), Ticket(seat="7b")
    return refusal


def local_error():
    class Overbooked(GatewayError): ...

    return Overbooked("full")


failing("attributes", lambda: GatewayError("no_funds", wait=1.5), lambda error: (error.code, error.wait))
failing("its_exact_class", lambda: GatewayError(HTTPStatus.GONE), lambda error: (type(error), error.code))
failing(
    "an_os_error", lambda: OSError(errno.ENOENT, "gone", "a.pdf"), lambda error: (error.errno, type(error))
)
failing("a_key_error", lambda: KeyError("seat"), lambda error: error.args)
failing("bad_json", lambda: json.JSONDecodeError("bad", "{", 1), lambda error: (error.pos, error.msg))
failing("a_process", lambda: subprocess.CalledProcessError(3, ["ls"]), lambda error: error.returncode)
failing("http", not_found, lambda error: error.code)
failing("a_compiled_class", invalid_ticket, lambda error: isinstance(error, ValidationError))
failing("a_local_class", local_error, lambda error: (isinstance(error, GatewayError), error.code))
failing("a_cause", caused, lambda error: (type(error.__cause__), error.__cause__.errno))
failing(
    "a_group", lambda: ExceptionGroup("all", [caused(), KeyError(1)]), lambda error: error.exceptions[0].code
)
failing("a_refusal", seat_taken, lambda error: (error.args, error.others, error.offer))
failing("a_final_error", lambda: GatewayError(1), lambda error: error.code, Retry(final=GatewayError))
for lost, value in {"response": object(), "api_key": "sk-1", "report": "x" * 501}.items():
    error = partial(GatewayError, **{"code": 1, lost: value})
    HALTS[failing(f"a_lost_{lost}", error, partial(read_or_fall_back, lost))] = (
        f"the attribute `{lost}` of this GatewayError is not in the journal"
    )

# --- steps that look alike ----------------------------------------------------------------------------------


class Money:
    def __init__(self, cents, currency=None):
        self.cents, self.currency = cents, currency


class Carrier:
    __slots__ = ("name",)

    def __init__(self, name):
        self.name = name

    def ship(self):
        effect("ship", self.name)
        if self.name == "post":
            raise Refused("on strike")


def pay(money):
    effect("pay", money.cents)
    return money.cents


def repay(money, *, result):
    effect("repay", money.cents, result)


@program
async def pays_value_objects(run: Run) -> list[int]:
    paid = [await run.step(pay, Money(cents), undo=repay) for cents in (1200, 3400, 1200)]
    await run.event("go")
    return [*paid, await run.step(pay, Money(5600))]


@program
async def pays_value_objects_at_once(run: Run) -> list[int]:
    paid = await asyncio.gather(*(run.step(pay, Money(cents), undo=repay) for cents in (1200, 3400)))
    await run.event("go")
    return paid


@program
async def falls_back_to_another_carrier(run: Run) -> None:
    try:
        await run.step(Carrier("post").ship)
    except Refused:
        await run.step(Carrier("courier").ship)
    await run.event("go")


@program
async def sends_two_mails(run: Run) -> None:
    for address in ("kari@example.com", "ola@example.com"):
        await run.step(
            lambda mail: effect(mail.to),
            EmailMessage("Boarding", from_email="desk@example.com", to=[address]),
        )
    await run.event("go")


@program
async def has_names_like_credentials(run: Run) -> None:
    def capture(authorization_id, options):
        effect(authorization_id, options)

    for leg, tokens in ("out", 1000), ("back", 1000), ("back", 2000):
        await run.step(capture, f"{run.id}-{leg}", {"max_tokens": tokens})
    await run.event("go")


@halts("differ only in `token`")
async def has_only_other_credentials(run: Run) -> None:
    for name in ("kari", "ola"):
        await run.step(lambda token: effect("push"), f"secret-of-{name}")


@halts("functools.partial")
async def passes_a_keyword(run: Run) -> None:
    await run.step(partial, print, end="")


# --- steps that change an object ----------------------------------------------------------------------------


@halts("has changed an object")
async def changes_a_part_of_a_returned_argument(run: Run) -> str:
    def add_bag(fare: Fare) -> Fare:
        fare.extras["bags"] = 1
        return fare

    fare = await run.step(add_bag, Fare(3.0, extras := {}))
    await run.event("go")
    extras["bags"] = 2
    return repr(fare)


@halts("has changed an object")
async def grows_the_list_of_its_loop(run: Run) -> None:
    stops = [0]
    for stop in stops:
        await run.step(lambda stops, stop: stops.extend([stop + 1] * (stop < 2)), stops, stop)


@halts("has changed an object")
async def fills_in_literals_at_once(run: Run) -> None:
    await asyncio.gather(*(run.step(lambda query: query.setdefault("page", 1), {"q": q}) for q in "ab"))


@program
async def changes_a_list_before_the_undo(run: Run) -> None:
    seats = ["7a"]
    await run.step(effect, "hold", seats, undo=effect)
    seats.append("7b")
    await run.event("go")
