"""`Identity` decides by fixed rules, for all combinations of absent, equal and different hashes.

Stored rows and records depend on these rules, so they are written out here.
"""

from itertools import product

from coordinator.storage import digests
from coordinator.transaction import Branch, Status, Transaction
from quorumlog import Barrier
from quorumlog._protocol.identity import Identity, Match
from quorumlog.barrier import _parse_identity

HASHES = ["", "a", "b"]
TRIPLES = [*product(HASHES, repeat=3)]


def released(earlier: str, later: str, *, has_same_content: bool) -> Match:
    is_retry = earlier == later if earlier and later else has_same_content
    return Match.OTHER_USE if not is_retry else Match.SAME if has_same_content else Match.OTHER_ATTEMPT


def share_a_hash(earlier: list[str], later: list[str]) -> bool:
    return any({*earlier} & {*later})


def test_a_call_and_a_row_of_the_barrier() -> None:
    for (stated, *own), (recorded, *row) in product(TRIPLES, repeat=2):
        call = Barrier(
            "g", "saga", "01", "try", fingerprint_hash=stated, digest=own[0], canonical_digest=own[1]
        )
        column = "saga" + "".join(
            mark + part for mark, part in zip("~# ", (row[1], recorded, row[0]), strict=True) if part
        )
        is_same = not (own[0] and row[0]) or share_a_hash(row, own)
        assert call._identity.has_same_content(_parse_identity(column)) == is_same
        assert call._identity.compare(_parse_identity(column)) is released(
            recorded, stated, has_same_content=is_same
        )


def test_two_starts_of_a_workflow() -> None:
    for (stated, *own), (recorded, *known) in product(TRIPLES, repeat=2):
        expected = released(recorded, stated, has_same_content=share_a_hash(known, own))
        assert Identity(stated, own).compare(Identity(recorded, known)) is expected


def test_a_request_and_a_stored_transaction() -> None:
    transactions = [
        Transaction(
            *("g", model, Status.PREPARED, 0, 0),
            branches=[Branch("01", {"action": "http://a/"}, payload)] if payload else [],
            digest=digest,
            fingerprint_hash=stated,
            custom_data=order,
        )
        for model, order, (stated, digest, payload) in product(["saga", "msg"], ["", "1"], TRIPLES)
    ]
    for request, known in product(transactions, repeat=2):
        if request.digest and known.digest:
            is_same = request.digest == known.digest
        else:
            has_same_order = request.model == "msg" or request.custom_data == known.custom_data
            are_equal = request.branches == known.branches and has_same_order
            is_same = not request.branches or not known.branches or are_equal
        expected = released(known.fingerprint_hash, request.fingerprint_hash, has_same_content=is_same)
        assert digests.compare(request, known) is (
            expected if request.model == known.model else Match.OTHER_USE
        )
