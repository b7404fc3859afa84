"""Queries the status of all cluster members, including those whose endpoints were not given."""

from urllib.parse import urlsplit

from kvstore.client import AuthenticationFailed, Client, ClientError, Member, MemberStatus, PermissionDenied

type Answers = dict[str, MemberStatus | ClientError]
"""The status or error of each endpoint."""


async def query_endpoints(client: Client) -> Answers:
    """Query the status of the client's endpoints. Raises ClientError if all fail and at least one rejects the
    user, since the members may well be healthy in that case."""
    answers = await client.status_all()
    if all(isinstance(answer, ClientError) for answer in answers.values()):
        for answer in answers.values():
            if isinstance(answer, AuthenticationFailed | PermissionDenied):
                raise answer
    return answers


async def list_members(client: Client, answers: Answers) -> tuple[Member, ...]:
    """Return the members that the most up-to-date endpoint knows; none if no endpoint has answered. This
    needs no majority. Raises ClientError."""
    statuses = {
        endpoint: answer for endpoint, answer in answers.items() if not isinstance(answer, ClientError)
    }
    if not statuses:
        return ()
    # Other members may have a stale list, for example after a partition or data loss.
    # Learners reject member list requests.
    most_recent = max(
        statuses, key=lambda name: (not statuses[name].is_learner, statuses[name].raft_applied_index)
    )
    async with client.elsewhere([most_recent]) as source:
        return (await source.member_list(linearizable=False)).members


async def query_members(client: Client) -> tuple[Answers, tuple[Member, ...]]:
    """Query the client's endpoints, then every member that did not respond on any of them. Return the
    responses and the member list, which is empty if no endpoint responded. Raises ClientError."""
    answers = await query_endpoints(client)
    members = await list_members(client, answers)
    seen_ids = {answer.header.member_id for answer in answers.values() if isinstance(answer, MemberStatus)}
    queried = {endpoint.removeprefix("https://") for endpoint in answers}
    addresses = [m.client_urls[0] for m in members if m.client_urls and m.member_id not in seen_ids]
    remaining = [address for address in addresses if urlsplit(address).netloc not in queried]
    if remaining:
        async with client.elsewhere(remaining) as others:
            answers |= await others.status_all()
    return answers, members
