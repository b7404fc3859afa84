"""`quorumlog doctor` reads from the members' metrics which functions no worker serves."""

from coordinator.storage.workflows import RunState
from coordinator.workflows.census import FunctionLoad
from quorumlog_cli.doctor.cluster import diagnose
from quorumlog_cli.doctor.observations import ClusterState, UnservedFunction
from quorumlog_cli.doctor.transactions import parse_unserved
from quorumlog_server.monitoring.metrics import as_text
from quorumlog_server.monitoring.transactions import workflow_metrics
from tests.cli.observations import MEMBERS, seen


def load(function: str, workers: int, **counts: int) -> FunctionLoad:
    return FunctionLoad("shop", function, workers, {each: counts.get(each, 0) for each in RunState}, 0, 0, 0)


def test_the_metrics_name_the_functions() -> None:
    loads = [load("order", 1, queued=7), load('odd "name"\\', 0, queued=2, waiting=3)]
    text = as_text([*workflow_metrics({"shop": 1}, loads)])
    assert parse_unserved(text) == [UnservedFunction("shop", 'odd "name"\\', 2, 5)]
    assert parse_unserved('quorumlog_workflows_function_workers{other="x"} 0\n<html>') == []


def test_a_service_gets_one_finding_which_is_urgent_if_workflows_could_go_on() -> None:
    unserved = [
        UnservedFunction("shop", "order", 1_000, 1_001),
        UnservedFunction("shop", "refund", 0, 1),
        UnservedFunction("bank", "loan", 0, 4),
        UnservedFunction("my reports", "nightly", 0, 0),
    ]
    found = diagnose(ClusterState([seen(1), seen(2, unserved=unserved), seen(3, unserved=unserved)], MEMBERS))
    assert [(each.where, each.what.removeprefix("no running worker "), each.is_urgent) for each in found] == [
        ("service shop", "defines order, refund. Workflows that are queued for a worker: 1,000", True),
        ("service bank", "defines loan. Workflows that will need a worker: 4", False),
        ("service my reports", "defines nightly. Until one does, its schedules start nothing", False),
    ]
    assert found[-1].advice.endswith("quorumlog tx functions --service 'my reports'")


def test_a_member_that_is_cut_off_is_not_believed() -> None:
    cut_off = seen(1, leader=0, unserved=[UnservedFunction("shop", "order", 1, 1)])
    found = diagnose(ClusterState([cut_off, seen(2, unserved=[]), seen(3, unserved=[])], MEMBERS))
    assert [each.where for each in found] == ["n1"]
