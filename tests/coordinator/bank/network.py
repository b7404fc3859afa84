"""The connection to the banks, on virtual time. Requests and answers arrive late, twice or never."""

import asyncio
import sqlite3
from random import Random
from urllib.parse import urlsplit

from coordinator.participants.protocol import Answer, Request, classify
from coordinator.transaction import Result
from tests.coordinator.bank import ledger
from tests.coordinator.bank.audit import Sent
from tests.coordinator.bank.failovers import Failovers
from tests.coordinator.bank.transfers import FINAL

WRONG_ANSWERS = ((500, "out of order"), (425, "at it"), (200, "ONGOING"))
"""Everything except a check-back or an action without a compensation may also be refused without a reason."""


class Network:
    def __init__(self, random: Random, banks: int) -> None:
        self.random = random
        self.banks = {f"http://bank{number}": sqlite3.connect(":memory:") for number in range(banks)}
        """The banks by URL."""
        self.down: set[str] = set()
        """The banks that cannot be reached."""
        self.calls: list[Sent] = []
        """All requests of the coordinator."""
        self.done_at: dict[tuple[str, str], int] = {}
        """By transaction and branch: the number of calls when the coordinator learned that the action is
        done."""
        self.is_disturbed = False
        self.failovers: Failovers | None = None
        for connection in self.banks.values():
            ledger.open_bank(connection)

    def close(self) -> None:
        for connection in self.banks.values():
            connection.close()

    async def call(self, request: Request) -> Answer:
        """Call a bank, and return the result that the caller sees."""
        if request.epoch:
            sent = Sent(request.gid, request.epoch, request.branch_id, request.op, request.attempt)
            self.calls.append(sent)
        answer: asyncio.Future[tuple[int, str]] = asyncio.get_running_loop().create_future()
        for delay_s, is_heard in self._fate():
            asyncio.get_running_loop().call_later(delay_s, self._arrive, request, answer, is_heard)
        try:
            async with asyncio.timeout(request.timeout_s):
                status, text = await answer
        except TimeoutError:
            return Answer(Result.TIMEOUT, None, "no answer in time", int(request.timeout_s * 1000), "")
        result = Result.UNREACHABLE if not status else classify(status, text)
        if result is Result.DONE and request.op == "action":
            self.done_at.setdefault((request.gid, request.branch_id), len(self.calls))
        return Answer(result, status or None, text, 10, "")

    def _fate(self) -> list[tuple[float, bool]]:
        """Return the delay of a request, and whether the caller gets the answer."""
        quick_s, late_s = self.random.uniform(0.001, 0.1), self.random.expovariate(1 / 10)
        if not self.is_disturbed or self.random.random() < 0.6:
            return [(quick_s, True)]
        return self.random.choice(
            (
                [],
                [(quick_s, False)],
                [(late_s, True)],
                [(quick_s, True), (late_s, True)],
                [(quick_s, False), (quick_s + 0.001, True)],
            )
        )

    def _arrive(self, request: Request, answer: asyncio.Future[tuple[int, str]], is_heard: bool) -> None:
        status, text = self._serve(request)
        if is_heard and not answer.done():
            answer.set_result((status, text))

    def _serve(self, request: Request) -> tuple[int, str]:
        """Return the status and the body of the answer. The status 0 means that there is no connection."""
        url = urlsplit(request.url)
        bank = f"{url.scheme}://{url.netloc}"
        if bank in self.down:
            return 0, "no connection"
        if self.is_disturbed and self.random.random() < 0.1:
            is_trusted = request.op == "msg" or url.path == FINAL
            return self.random.choice(WRONG_ANSWERS if is_trusted else (*WRONG_ANSWERS, (409, "no")))
        query = {
            "gid": request.gid,
            "trans_type": request.trans_type,
            "branch_id": request.branch_id,
            "op": request.op,
            **({"action_done": "1"} if request.is_action_done else {}),
            **(request.extra_parameters or {}),
        }
        if self.failovers:
            self.failovers.strike(self.banks[bank], request)
        status, text = ledger.answer(self.banks[bank], query, request.payload)
        if self.failovers:
            self.failovers.notice(self.banks[bank], request, text)
        return status, text
