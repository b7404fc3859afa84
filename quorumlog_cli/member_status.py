"""Asks all members of a cluster for their status, also those whose endpoints were not given."""

from __future__ import annotations

from typing import TypeAlias
from urllib.parse import urlsplit

from kvstore.client import AuthenticationFailed, Client, ClientError, Member, MemberStatus, PermissionDenied

Answers: TypeAlias = dict[str, MemberStatus | ClientError]
"""The answers or errors by endpoint."""


async def ask_endpoints(client: Client) -> Answers:
    """Ask the endpoints of `client`. Raises ClientError if none answers and one refuses the user, since the
    members may well be healthy then."""
    answers = await client.status_all()
    if all(isinstance(answer, ClientError) for answer in answers.values()):
        for answer in answers.values():
            if isinstance(answer, AuthenticationFailed | PermissionDenied):
                raise answer
    return answers


async def ask_members(client: Client) -> tuple[Answers, tuple[Member, ...]]:
    """Ask the endpoints of `client`, and then each member that has answered at none of them. Return the
    answers and the members; no members if nobody answered. Raises ClientError."""
    answers = await ask_endpoints(client)
    statuses = {
        endpoint: answer for endpoint, answer in answers.items() if not isinstance(answer, ClientError)
    }
    if not statuses:
        return answers, ()
    # Other members may have a stale list, such as a member that was cut off, or one that has lost its data.
    # A learner refuses to list the members.
    most_recent = max(statuses, key=lambda at: (not statuses[at].is_learner, statuses[at].raft_applied_index))
    async with client.elsewhere([most_recent]) as one:
        members = (await one.member_list(linearizable=False)).members
    known = {answer.header.member_id for answer in statuses.values()}
    asked = {endpoint.removeprefix("https://") for endpoint in answers}
    addresses = [one.client_urls[0] for one in members if one.client_urls and one.member_id not in known]
    remaining = [address for address in addresses if urlsplit(address).netloc not in asked]
    if remaining:
        async with client.elsewhere(remaining) as others:
            answers |= await others.status_all()
    return answers, members
