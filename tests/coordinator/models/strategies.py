"""Random sagas."""

from hypothesis import strategies as st

from coordinator.transaction import Branch, CallKey
from tests.coordinator.models.machine import transaction_of


def steps(count, empty=()):
    """Return the branches of a saga. `empty` has the positions of empty URLs."""
    urls = ["" if position in empty else "http://service" for position in range(2 * count)]
    return [
        Branch(f"{step + 1:02}", {"compensate": urls[2 * step], "action": urls[2 * step + 1]})
        for step in range(count)
    ]


def compensation(step):
    return CallKey(f"{step + 1:02}", "compensate")


def followers(first, kinds):
    """Return follow-up calls, each with a fallback: a URL, an empty one, or none."""
    return [
        Branch(f"{first + place:02}", {"then": "http://service"} | ({} if url is None else {"instead": url}))
        for place, url in enumerate(kinds, 1)
    ]


@st.composite
def sagas(draw):
    count = draw(st.integers(1, 4))
    orders = {}
    order = draw(st.permutations(range(count)))
    for position, step in enumerate(order):
        if earlier := draw(st.sets(st.sampled_from(order[:position]))) if position else ():
            orders[step] = tuple(earlier)
    return transaction_of(
        "saga",
        steps(count, draw(st.sets(st.integers(0, 2 * count - 1), max_size=3)))
        + followers(count, draw(st.lists(st.sampled_from([None, "", "http://service"]), max_size=2))),
        concurrent=draw(st.booleans()),
        orders=orders,
        timeout_to_fail_s=draw(st.sampled_from([0, 0, 10])),
        retry_limit=draw(st.sampled_from([0, 1, 2])),
    )
