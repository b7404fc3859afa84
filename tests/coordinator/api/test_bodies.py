"""Clients' requests become transactions. An error names the wrong field."""

import json

import pytest

from coordinator.api import bodies
from coordinator.api.fields import Fields, parse
from coordinator.errors import BadRequest
from coordinator.transaction import Branch, Options
from tests.support.saved_text import SAVED

OUT, BACK = "http://a.example/out", "http://a.example/back"
IN = "http://b.example/in"
STEPS = [{"action": OUT, "compensate": BACK}, {"action": IN, "compensate": ""}]
PAYLOADS = ['{"amount":30}', "[1]"]
STEPS_AND_PAYLOADS = {"steps": STEPS, "payloads": PAYLOADS}
ORDERED = '{"concurrent":true,"orders":{"1":[0]}}'


def allow(url: str) -> None:
    if "forbidden" in url:
        raise ValueError("forbidden.example:80 is not allowed")


def read(**body):
    return bodies.read_transaction(Fields(body, ""), allow)


def saga(**changes):
    return read(**{"gid": "g", "trans_type": "saga", **STEPS_AND_PAYLOADS, **changes})


def wrong(**changes) -> str:
    with pytest.raises(BadRequest) as raised:
        saga(**changes)
    return str(raised.value)


# The fields that each client sends besides gid, trans_type, steps and payloads.
GO = {"protocol": "", "concurrent": False}
JAVA = {
    "subType": "saga",
    "custom_data": None,
    "wait_result": False,
    "timeout_to_fail": 0,
    "retry_interval": 0,
    "passthrough_headers": [],
    "branch_headers": {},
}
PHP = {"branch_id": "", "branch_headers": []}
CSHARP = {
    "custom_data": None,
    "wait_result": False,
    "timeout_to_fail": 0,
    "retry_interval": 0,
    "branch_headers": None,
    "query_prepared": None,
}
PYTHON = {
    "custom_data": None,
    "query_prepared": None,
    "protocol": None,
    "wait_result": False,
    "timeout_to_fail": 0,
    "request_timeout": 0,
    "retry_interval": 0,
    "passthrough_headers": [],
    "branch_headers": {},
    "concurrent": False,
}


@pytest.mark.parametrize(
    "client", [GO, JAVA, PHP, CSHARP, PYTHON, {}], ids=str.split("go java php c# py node")
)
def test_the_same_saga_of_any_client(client) -> None:
    transaction = saga(**client)
    assert transaction.branches == [
        Branch("01", {"compensate": BACK, "action": OUT}, '{"amount":30}'),
        Branch("02", {"compensate": "", "action": IN}, "[1]"),
    ]
    assert list(transaction.branches[0].urls) == ["compensate", "action"]  # in the order of DTM's rows
    assert transaction.options == Options()


def test_payloads_inside_the_steps_from_clients_before_1_5() -> None:
    steps = [step | {"data": payload} for step, payload in zip(STEPS, PAYLOADS, strict=True)]
    assert saga(steps=steps, payloads=None).branches == saga().branches


@pytest.mark.parametrize("custom", [ORDERED, '{"orders": {"1": [0], "0": []}, "concurrent": true}'])
def test_the_order_of_a_concurrent_saga(custom) -> None:
    options = saga(custom_data=custom).options
    assert options.concurrent
    assert options.orders[1] == (0,)


def test_php_writes_no_orders_as_a_list() -> None:
    assert saga(custom_data='{"concurrent":true,"orders":[]}').options == Options(concurrent=True)


def test_options() -> None:
    transaction = saga(
        wait_result=True,
        timeout_to_fail=60,
        request_timeout=5,
        retry_interval=2,
        retry_limit=3,
        branch_headers={"authorization": "Bearer x"},
        custom_data='{"results": true}',
        tags=["order 17", "order 17", "shop"],
    )
    assert transaction.options == Options(
        wait_result=True,
        timeout_to_fail_s=60,
        request_timeout_s=5,
        retry_interval_s=2,
        retry_limit=3,
        branch_headers={"authorization": "Bearer x"},
        passes_results=True,
    )
    assert transaction.tags == ("order 17", "shop")


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_a_body_is_the_same_however_its_file_was_saved(save) -> None:
    text = json.dumps({"gid": "é"}, ensure_ascii=False, indent=1) + "\n"
    assert bodies.read_gid(Fields(parse(save(text), "the body"), "")) == "é"


def test_steps_that_were_read_before_get_the_new_payloads() -> None:
    saga()
    assert [branch.payload for branch in saga(payloads=["1", "2"]).branches] == ["1", "2"]


def test_steps_that_were_read_before_are_checked_again() -> None:
    def refuse(url: str) -> None:
        if url == IN:
            raise ValueError("it belongs to this cluster now")

    saga()
    with pytest.raises(BadRequest, match=r"steps\[1\].action: it belongs"):
        bodies.read_transaction(Fields({"gid": "g", "trans_type": "saga", "steps": STEPS}, ""), refuse)


def test_no_option_is_overlooked_when_it_is_the_only_one() -> None:
    class Noting(dict):
        def get(self, name):
            asked.add(name)
            return super().get(name)

    asked: set[str] = set()
    bodies.read_options(Fields(Noting(branch_headers={}), ""))
    assert len(asked) > 5
    for name in asked:
        with pytest.raises(BadRequest, match=name):
            bodies.read_options(Fields({name: "wrong"}, ""))


def test_a_number_that_is_too_large_is_no_empty_url() -> None:
    steps = parse(f'[{{"action": "{OUT}", "compensate": 1e999}}]', "")
    assert wrong(steps=steps, payloads=[]) == "steps[0].compensate must be a string, not a fraction"


def test_a_query_is_compared_with_the_id_of_each_transaction() -> None:
    steps = [{"action": f"{OUT}?gid=g"}] * 2
    saga(steps=steps)
    assert "has a parameter gid" in wrong(steps=steps, gid="another")


def test_blanks_around_a_url_are_no_part_of_its_path() -> None:
    steps = [{"action": f"{OUT}\u00a0\n", "compensate": f" {BACK}"}]
    assert saga(steps=steps, payloads=["1"]).branches[0].urls == {"compensate": BACK, "action": OUT}


def test_a_message_with_a_delay() -> None:
    steps = [{"action": IN}, {"action": "topic://orders"}]
    message = read(
        gid="m",
        trans_type="msg",
        steps=steps,
        payloads=["1", "2"],
        custom_data='{"delay":10}',
        query_prepared=OUT,
    )
    assert [branch.urls for branch in message.branches] == steps
    assert (message.options.delay_s, message.query_prepared) == (10, OUT)


def test_only_calls_of_json_rpc_need_parameters_by_name() -> None:
    assert saga(protocol="json-rpc").protocol == "json-rpc"


def test_tcc_may_keep_any_custom_data() -> None:
    assert read(gid="t", trans_type="tcc", custom_data="not JSON").custom_data == "not JSON"


def test_a_branch_as_node_registers_it() -> None:
    body = {"gid": "t", "branch_id": "0102", "trans_type": "tcc", "status": "prepared", "data": "{}"}
    body |= {"try": OUT, "confirm": IN, "cancel": BACK}
    branch = bodies.read_branch(Fields(body, ""), "tcc", allow)
    assert branch == Branch("0102", {"cancel": BACK, "confirm": IN}, "{}")
    assert list(branch.urls) == ["cancel", "confirm"]


def test_a_branch_of_xa_as_go_registers_it() -> None:
    body = {"gid": "x", "branch_id": "01", "trans_type": "xa", "url": OUT}
    branch = bodies.read_branch(Fields(body, ""), "xa", allow)
    assert branch == Branch("01", {"rollback": OUT, "commit": OUT})
    assert list(branch.urls) == ["rollback", "commit"]
    with pytest.raises(BadRequest, match="url is missing"):
        bodies.read_branch(Fields({**body, "url": ""}, ""), "xa", allow)


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"gid": None}, "gid is missing"),
        ({"gid": 7}, "gid must be a string, not 7"),
        ({"gid": ".."}, "must not be . or .."),
        ({"gid": "a b"}, "gid must be 1 to 128 printable characters"),
        ({"gid": "a\n"}, "gid must be"),
        ({"gid": "g" * 129}, "gid must be"),
        ({"trans_type": ""}, "trans_type must be saga, tcc, xa or msg"),
        ({"trans_type": "workflow"}, "trans_type must be saga, tcc, xa or msg"),
        ({"protocol": "soap"}, "protocol must be http, json-rpc or grpc"),
        (
            {"protocol": "json-rpc", "steps": [{"action": IN + "?method=m"}] * 2},
            "payloads[1] must be an object",
        ),
        ({"steps": None}, "steps is missing"),
        ({"steps": {}}, "steps must be a list, not an object"),
        ({"steps": ["http://a.example", ""]}, "steps[0] must be an object, not a string"),
        (
            {"steps": [{"action": OUT, "compensat": BACK}], "payloads": None},
            "steps[0]: compensat is not one of",
        ),
        ({"steps": [{"action": 1}], "payloads": None}, "steps[0].action must be a string, not 1"),
        ({"steps": [{"then": OUT}, {"action": OUT}]}, "steps[1] follows a step with `then`"),
        ({"steps": [{"check": OUT, "compensate": BACK}], "payloads": None}, "steps[0]: compensate is not"),
        (
            {"steps": [{"action": "http://forbidden"}], "payloads": None},
            "steps[0].action: forbidden.example:80",
        ),
        ({"steps": [{"action": "http://" + "a" * 2048}], "payloads": None}, "steps[0].action is longer"),
        ({"steps": STEPS * 501, "payloads": None}, "steps: 1002 exceeds the limit of 1000"),
        (
            {"steps": [{"action": OUT, "compensate": BACK + "?op=apples"}], "payloads": None},
            "steps[0].compensate: the url has a parameter op, which the coordinator adds itself",
        ),
        ({"query_prepared": OUT + "?branch_id=7"}, "query_prepared: the url has a parameter branch_id"),
        ({"passthrough_headers": ["X-Tenant"]}, "passthrough_headers is not supported: put the headers"),
        ({"payloads": ["1"]}, "payloads: got 1 for 2 steps"),
        ({"payloads": ["1", {"amount": 3}]}, "payloads[1] must be a string, not an object"),
        ({"timeout_to_fail": -1}, "timeout_to_fail must be a whole number from 0 to"),
        ({"timeout_to_fail": 1.5}, "timeout_to_fail must be a whole number"),
        ({"timeout_to_fail": True}, "timeout_to_fail must be a whole number"),
        ({"retry_interval": "10"}, "retry_interval must be a whole number"),
        ({"wait_result": 1}, "wait_result must be true or false, not 1"),
        ({"branch_headers": {"a": 1}}, "branch_headers.a must be a string, not 1"),
        ({"branch_headers": {"host": "evil.example"}}, "host"),
        ({"branch_headers": {"a": "1\r\nb: 2"}}, "line break"),
        ({"branch_headers": {f"h{n}": "" for n in range(65)}}, "branch_headers: 65 exceeds the limit of 64"),
        ({"custom_data": "{"}, "custom_data is not JSON"),
        ({"custom_data": {"concurrent": True}}, "custom_data must be a string, not an object"),
        ({"custom_data": '{"concurrent": 1}'}, "custom_data.concurrent must be true or false"),
        ({"custom_data": '{"concurrent": true, "orders": {"2": [0]}}'}, "custom_data.orders: '2'"),
        (
            {"custom_data": '{"concurrent": true, "orders": {"1": [2]}}'},
            "custom_data.orders.1 must list step numbers",
        ),
        (
            {"custom_data": '{"concurrent": true, "orders": {"1": [0], "0": [1]}}'},
            "has a dependency cycle",
        ),
        ({"tags": [""]}, "tags must have 1 to 64 printable characters"),
        ({"tags": ["t" * 65]}, "tags must have"),
        ({"tags": [str(number) for number in range(17)]}, "tags: 17 exceeds the limit of 16"),
    ],
)
def test_what_is_refused(changes, said) -> None:
    assert said in wrong(**changes)


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"branch_id": None}, "branch_id must be"),
        ({"branch_id": "a/b"}, "branch_id must be"),
        ({"data": {"amount": 1}}, "data must be a string, not an object"),
        ({"confirm": "http://forbidden"}, "confirm: forbidden.example:80"),
        ({"confirm": IN + "?op=buy"}, "confirm: the url has a parameter op"),
    ],
)
def test_branches_that_are_refused(changes, said) -> None:
    body = {"branch_id": "01", "data": "{}", "confirm": IN, "cancel": BACK, **changes}
    with pytest.raises(BadRequest, match=said):
        bodies.read_branch(Fields(body, ""), "tcc", allow)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        b"\xff",
        "NaN",
        '{"a": Infinity}',
        "[" * 100_000,
        "1" * 5_000,
        r'{"a": "\ud800"}',
        r'["\uDFFF"]',
    ],
    ids=range(9),
)
def test_what_is_no_json(text) -> None:
    with pytest.raises(BadRequest, match=r"^the body is "):
        parse(text, "the body")


def test_json_that_only_looks_odd() -> None:
    assert parse(b'\xef\xbb\xbf{"a": "\\ud83d\\ude00"}', "") == {"a": "\N{GRINNING FACE}"}
    assert json.dumps(parse("-0.5e3", "")) == "-500.0"
