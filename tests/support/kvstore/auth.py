"""Commands that set up users and roles, and a server that has them."""

import bcrypt

from kvstore.commands import CommandKind
from kvstore.key_ranges import prefix_range
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.auth_state_pb2 import AuthCommand
from kvstore.pb.rpc_pb2 import AuthenticateRequest
from kvstore.server import ApiSettings
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import LocalServer
from tests.support.kvstore.rpc import Client, Failure

READ, WRITE, READWRITE = Permission.READ, Permission.WRITE, Permission.READWRITE
RESERVED = b"q/tx/"
PASSWORD = "open sesame"
HASH = bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(4))

ENABLE, DISABLE = AuthCommand(enable={}), AuthCommand(disable={})


def grant(role: str, access: int, prefix: bytes) -> AuthCommand:
    key, end = prefix_range(prefix)
    perm = {"permType": access, "key": key, "range_end": end}
    return AuthCommand(role_grant_permission={"name": role, "perm": perm})


def revoke(role: str, prefix: bytes) -> AuthCommand:
    key, end = prefix_range(prefix)
    return AuthCommand(role_revoke_permission={"role": role, "key": key, "range_end": end})


def user(name: str, *permissions: tuple[int, bytes]) -> list[AuthCommand]:
    """Return the commands for a user with a role of the same name."""
    return [
        AuthCommand(user_add={"name": name, "password_hash": HASH}),
        AuthCommand(role_add={"name": name}),
        AuthCommand(user_grant_role={"user": name, "role": name}),
        *(grant(name, *each) for each in permissions),
    ]


def new_password(name: str) -> AuthCommand:
    return AuthCommand(user_change_password={"name": name, "password_hash": HASH})


USERS = [
    *user("root"),
    *user("nobody"),
    *user("ada", (READWRITE, b"a/"), (READ, b"r/"), (WRITE, b"w/")),
    *user("all", (READWRITE, b"")),
]


class Server(LocalServer):
    """Has USERS. `unapplied` are commands that it learns of only at its next read barrier or write."""

    def __init__(self, path: str, **settings) -> None:
        super().__init__(path, ApiSettings(reserved_prefix=RESERVED, **settings))
        self.replica.command_kinds = tuple(CommandKind)
        self.replica.read_barrier = self._read_barrier
        self._propose_now, self.replica.propose = self.replica.propose, self._propose
        self.client = Client(self.port)
        self.unapplied: list[object] = []
        self._tokens: dict[str, str] = {}
        self.apply(*USERS)

    async def _read_barrier(self, *, timeout_s: float) -> None:
        if self.replica.failure is not None:
            raise self.replica.failure
        if self.unapplied:
            fill(self.store, *self.unapplied)
            self.unapplied.clear()

    async def _propose(self, command: bytes, *, timeout_s: float) -> object:
        await self._read_barrier(timeout_s=timeout_s)
        return await self._propose_now(command, timeout_s=timeout_s)

    def apply(self, *requests: object) -> None:
        async def apply() -> None:
            assert not any(isinstance(result, Exception) for result in fill(self.store, *requests))

        self.run(apply())

    def token(self, name: str) -> str:
        if name not in self._tokens:
            request = AuthenticateRequest(name=name, password=PASSWORD)
            self._tokens[name] = self.client.call("Auth/Authenticate", request).token
        return self._tokens[name]

    def metadata(self, name: str | None) -> tuple[tuple[str, str], ...]:
        return () if name is None else (("token", self.token(name)),)

    def call(self, name: str | None, method: str, request: object, *more: tuple[str, str]):
        """Return the response for the user `name`, or the message of the error."""
        answer = self.client.call(method, request, metadata=self.metadata(name) + more)
        return answer.message.removeprefix("etcdserver: ") if isinstance(answer, Failure) else answer

    def stop(self) -> None:
        self.client.close()
        super().stop()
