"""Reservations where the service's table takes several spellings of a key for one row."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from quorumlog import reservations
from quorumlog.responses import answer_reservation
from tests.library.databases import sites
from tests.library.databases.sites import QUICK, drivers, kinds
from tests.library.shelf import APPLES, Shelf

site = sites.site

DONE = "200 None"
RESERVED = "200 {'expires_in_s': 600}"
SHORT = "no: not enough left"
WRONG_TYPE = "no: the key is a string where the table has numbers, or the reverse"
UUID = "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"

MYSQL_SPELLINGS = [
    ("VARCHAR(20) COLLATE utf8mb4_general_ci", "apples", "Äpples", "APPLES  "),
    ("INTEGER", 7, "07", "7.0"),
    ("VARCHAR(20)", "7", 7, "7"),
]
SPELLINGS = {  # the type of the key, its value in the table, and two spellings
    "sqlite": [
        ("TEXT COLLATE NOCASE", "apples", "Apples", "APPLES"),
        ("TEXT COLLATE RTRIM", "apples", "apples ", "apples"),
        ("INTEGER", 7, "07", 7),
        ("TEXT", "7", 7, "7"),
    ],
    "postgresql": [
        ("citext", "apples", "Apples", "APPLES"),
        ("TEXT COLLATE any_case", "apples", "Äpples", "apples"),
        ("CHAR(20)", "apples", "apples ", "apples"),
        ("INTEGER", 7, "07", 7),
        ("UUID", UUID, UUID.upper(), UUID.replace("-", "")),
    ],
    "mariadb": [*MYSQL_SPELLINGS, ("UUID", UUID, UUID.upper(), UUID.replace("-", ""))],
    "mysql": MYSQL_SPELLINGS,
}


def shelf_with(site, key_type, *keys, **options):
    """Return a shelf with ten of each key."""
    site.add_inexact_types()
    shelf = Shelf(partial(site.connect, **options))
    rows = ", ".join(f"({key!r}, 10)" for key in keys)
    create = f"CREATE TABLE shelf (item {key_type} PRIMARY KEY, free INTEGER NOT NULL)"
    shelf.change("DROP TABLE shelf", create, f"INSERT INTO shelf VALUES {rows}")  # noqa: S608
    return shelf


def stock(site):
    return dict(site.execute("SELECT item, free FROM shelf"))


def store(shelf, key, name, amount, *, expires=1):
    """Store a reservation as every version does, under the spelling of the request."""
    values = f"'shelf item free', '{json.dumps(key)}', '', '{name}', {amount}, {expires}"
    shelf.change(f"INSERT INTO quorumlog_reservations VALUES ({values})")  # noqa: S608


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("site", "key_type", "stored", "one", "other"),
    [
        pytest.param(kind, *case, marks=() if kind in QUICK and case is cases[0] else pytest.mark.slow)
        for kind, cases in SPELLINGS.items()
        for case in cases
    ],
    indirect=["site"],
)
def test_every_operation_finds_the_other_spelling(site, key_type, stored, one, other):
    shelf = shelf_with(site, key_type, stored)

    def call(op, amount, key, **ids):
        return shelf.call(op, amount, key=key, **ids), shelf.free(), shelf.reserved()

    assert call("reserve", 8, one) == (RESERVED, 2, 8)
    assert call("reserve", 8, other, name="bob") == (SHORT, 2, 8)
    assert call("reserve", 7, other) == (RESERVED, 3, 7)
    assert call("try", 6, one) == (DONE, 4, 6)
    # Stored rows have exactly this.
    assert site.execute("SELECT row_key FROM quorumlog_reservations") == [
        (json.dumps(one, ensure_ascii=False),)
    ]
    assert call("cancel", 6, other) == (DONE, 10, 0)
    assert call("reserve", 8, one) == (RESERVED, 2, 8)
    shelf.expire()
    assert call("try", 9, other, gid="h", name="bob") == (DONE, 1, 9)
    assert call("confirm", 9, one, gid="h") == (DONE, 1, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("site", "driver"), drivers(*SPELLINGS), indirect=["site"])
def test_many_at_once_with_each_driver(site, driver):
    """Four reservations have expired, and eight customers come with their own spellings."""
    shelf = shelf_with(site, SPELLINGS[site.kind][0][0], "apples")
    for number in range(4):
        assert shelf.call("reserve", 2, key="APPLES", name=f"old-{number}") == RESERVED
    shelf.expire()

    def buy(number):
        query = {"gid": f"g{number}", "trans_type": "tcc", "branch_id": "01", "op": "try"}
        payload = {"key": "apples"[:number].upper() + "apples"[number:], "amount": 2, "reservation": "new"}
        return call(
            lambda source: answer_reservation(source, APPLES, query, json.dumps(payload).encode())
        ).status

    with site.through(driver) as call, ThreadPoolExecutor(8) as threads:
        assert sorted(threads.map(buy, range(8))) == [200] * 5 + [409] * 3
    assert (shelf.free(), shelf.reserved()) == (0, 10)


@pytest.mark.parametrize("site", kinds("postgresql", "mariadb", "mysql"), indirect=True)
@pytest.mark.parametrize("op", ["reserve", "try"])
def test_a_call_sees_what_was_committed_while_it_waited_for_the_row(site, op):
    """A snapshot from before the wait would hide Ann's reservation, and she would have two."""
    shelf = shelf_with(site, "INTEGER", 7)
    waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
    if site.is_mysql:
        waiting = "SELECT 1 FROM information_schema.processlist WHERE info LIKE 'SELECT item %FOR UPDATE'"
    with ThreadPoolExecutor(1) as thread, closing(site.connect()) as other:
        cursor = other.cursor()
        cursor.execute("UPDATE shelf SET free = 2")
        cursor.execute(
            "INSERT INTO quorumlog_reservations VALUES ('shelf item free', '7', '', 'ann', 8, 4e9)"
        )
        answer = thread.submit(shelf.call, op, 1, key="07")
        while not answer.done() and not site.execute(waiting):
            pass
        other.commit()
    assert (answer.result()[:3], shelf.free(), shelf.reserved()) == ("200", 9, 1)


@pytest.mark.slow
@pytest.mark.parametrize("site", kinds(*SPELLINGS), indirect=True)
def test_reservations_of_other_rows_stay_and_hide_nothing(site):
    """Ann has reservations of more rows than one query compares, and of one row in two spellings."""
    shelf = shelf_with(site, "INTEGER", *range(1, 451))
    shelf.change(
        "INSERT INTO quorumlog_reservations SELECT 'shelf item free', item, '', 'ann', 1, 1 FROM shelf",
        "UPDATE shelf SET free = 9",
        "UPDATE shelf SET free = 7 WHERE item = 99",
    )
    store(shelf, "099", "ann", 2)
    assert shelf.call("reserve", 1, key="99") == RESERVED
    assert shelf.call("try", 10, key="98", name="bob") == DONE
    assert stock(site) == dict.fromkeys(range(1, 451), 9) | {98: 0}
    assert shelf.reserved() == 449 + 10


@pytest.mark.parametrize("site", kinds("mariadb", "mysql"), indirect=True)
def test_a_key_that_the_table_cannot_hold_is_refused(site):
    shelf = shelf_with(site, "VARCHAR(20) CHARACTER SET latin1", "?")
    assert [shelf.call(op, key="\N{RED APPLE}")[:3] for op in ("reserve", "try", "cancel")] == [
        "no:",
        "no:",
        "200",
    ]
    assert shelf.free() == 10


@pytest.mark.parametrize("site", kinds("mariadb", "mysql"), indirect=True)
@pytest.mark.parametrize(
    "mode", ["NO_ENGINE_SUBSTITUTION", pytest.param("TRADITIONAL", marks=pytest.mark.slow)]
)
class TestMysqlConvertsTextToNumbers:
    @pytest.mark.parametrize(
        ("key_type", "stored", "key"),
        [
            ("VARCHAR(20)", "apples", 0),
            ("VARCHAR(20)", "7up", 7),
            ("INTEGER", 0, "apples"),
            ("INTEGER", 7, "7up"),
        ],
    )
    def test_a_key_that_only_seems_to_match_is_refused(self, site, mode, key_type, stored, key):
        shelf = shelf_with(site, key_type, stored, sql_mode=mode)
        assert [shelf.call(op, key=key) for op in ("reserve", "try", "action")] == [WRONG_TYPE] * 3
        assert (shelf.free(), shelf.reserved()) == (10, 0)

    def test_a_number_names_one_row(self, site, mode):
        shelf = shelf_with(site, "VARCHAR(20)", "7", "07", "7up", sql_mode=mode)
        assert [shelf.call("reserve", key=key) for key in (7, "07", "7up")] == [RESERVED] * 3
        assert stock(site) == {"7": 6, "07": 6, "7up": 6}
        assert [shelf.call(op, key=7) for op in ("try", "cancel")] == [DONE] * 2
        assert stock(site) == {"7": 10, "07": 6, "7up": 6}

    def test_a_stored_key_that_names_many_rows_holds_nothing_up(self, site, mode, caplog):
        shelf = shelf_with(site, "VARCHAR(20)", "apples", "pears", sql_mode=mode)
        store(shelf, 0, "ann", 1)
        store(shelf, "pears", "ann", 2)
        assert shelf.call("try", 11, key="apples") == SHORT
        assert reservations.return_expired(shelf.connect) == 1
        assert (stock(site), shelf.reserved()) == ({"apples": 10, "pears": 12}, 1)
        assert "2 rows of shelf have the same item" in caplog.text
