"""The users and roles at one point in the log."""

from typing import Final, NamedTuple

from kvstore.auth.permissions import ROOT_PERMISSIONS, Permissions
from kvstore.pb.auth_state_pb2 import AuthState

ROOT: Final = "root"
"""The role that may do everything, and the user who must have it while authentication is enabled."""

FIRST_REVISION: Final = 1
"""The auth revision before the first change, as in etcd."""


def parse_state(record: bytes | None) -> AuthState:
    """Parse the store's record, which is None until the first change. Raises DecodeError."""
    return AuthState(revision=FIRST_REVISION) if record is None else AuthState.FromString(record)


def without_token_key(record: bytes) -> bytes:
    """Strip the token key for a backup, so that the backup cannot be used to sign tokens."""
    state = parse_state(record)
    state.ClearField("token_key")
    return state.SerializeToString()


class Account(NamedTuple):
    """Identifies a user across password changes. Deleting and re-adding a user creates a new account.
    Disabling authentication does so for every user."""

    name: str
    token_key: bytes
    first_revision: int
    """The earliest revision at which this process has seen the user's password being set."""


class Auth:
    """A read-only view of the record. The store replaces it with each change, so `is` detects changes."""

    def __init__(self, record: bytes | None = None, previous: Auth | None = None) -> None:
        """Parse the record. `previous` is the view from exactly one command earlier."""
        state = parse_state(record)
        self.record = record
        self.is_enabled = state.enabled
        self.revision = state.revision
        self.token_key = state.token_key
        self.users = {user.name: user for user in state.users}
        self.roles = {role.name: role for role in state.roles}
        self._permissions: dict[str, Permissions] = {}
        known = {} if previous is None else previous._first_revisions
        self._first_revisions: dict[str, int] = {
            name: known.get(name, user.password_revision) for name, user in self.users.items()
        }

    def account(self, user: str) -> Account:
        """Return the account of `user`, who must exist."""
        return Account(user, self.token_key, self._first_revisions[user])

    def has(self, account: Account) -> bool:
        return account.name in self.users and self.account(account.name) == account

    def permissions(self, user: str) -> Permissions:
        if user not in self._permissions:
            roles = self.users[user].roles
            self._permissions[user] = (
                ROOT_PERMISSIONS
                if ROOT in roles
                else Permissions.of([each for role in roles for each in self.roles[role].permissions])
            )
        return self._permissions[user]
