"""The steady load: its phases, how samples are counted, and the report."""

import re

import pytest

from bench.workloads import steady_summary
from bench.workloads.samples import TIMEOUT_US, summarize
from bench.workloads.steady import PHASES, Phase, main, parse_arguments, parse_phases
from tests.support.bench_fields import undocumented


def test_a_long_phase_is_split_into_minutes():
    assert parse_phases("1000:130,50+join:60") == [
        Phase("1,000/s, minute 1", 1000, 60),
        Phase("1,000/s, minute 2", 1000, 60),
        Phase("1,000/s, minute 3", 1000, 10),
        Phase("50/s, join", 50, 60, "join"),
    ]


def test_the_default_has_every_activity():
    assert {phase.activity for phase in parse_phases(PHASES)} == {"", "backup", "relist", "join"}


@pytest.mark.parametrize("phases", ["", "100", "100:0", "100+fill:5", "1+join:5,1:5", "1+join:61"])
def test_bad_phases_are_refused(phases, capsys):
    with pytest.raises(SystemExit, match="2"):
        main([f"--phases={phases}"])
    assert "argument --phases" in capsys.readouterr().err


def test_latency_counts_from_when_a_request_was_due():
    lines = [f"get,0,{due_us},1000," for due_us in range(200)]
    assert summarize(lines, 1)["latency_us"] == {"get": {"count": 200, "p50": 901, "p99": 999, "max": 1000}}


def test_a_quick_refusal_counts_as_a_timeout_and_completes_nothing():
    lines = ["get,0,0,5,", "lag,0,0,1,", "watch,0,0,9,", *['write,1,0,1,"busy, retry"'] * 2]
    found = summarize(lines, 2)
    assert found["throughput_per_s"] == 0.5
    assert found["latency_us"]["write"]["p50"] == TIMEOUT_US
    assert found["errors"] == [{"reason": "write: busy, retry", "count": 2}]


@pytest.mark.parametrize(
    ("lines", "stall_us"),
    [
        pytest.param("", 0, id="no requests"),
        pytest.param("get,0,0,10, get,0,500,520, get,0,900,900,", 20, id="idle time is no stall"),
        pytest.param("get,0,0,100, get,0,30,40,", 60, id="a success ends it"),
        pytest.param("get,0,0,100, get,0,30,40,refused", 100, id="a failure does not"),
        pytest.param("get,0,0,100, get,1,30,40,", 100, id="nor does another member"),
        pytest.param("write,0,0,100, get,0,30,40,", 100, id="nor does another kind"),
        pytest.param("get,0,0,100,late get,0,90,190,late", 190, id="it outlasts timeouts"),
    ],
)
def test_the_longest_stall(lines, stall_us):
    assert summarize(lines.split(), 1)["stall_us"] == stall_us


def figures(*lines, **changed):
    costs = {"server_cores": 0.5, "anonymous_mib": 100.0, "disk_mib": 100.0, "written_mib": None}
    return summarize(lines, 1) | costs | {"elections": 0, "catch_up_s": None} | changed


def text_of(phases, *by_phase, systems=("quorumlog", "etcd")):
    points = [
        {**phase._asdict(), "figures": dict(zip(systems, measured, strict=False))}
        for phase, measured in zip(parse_phases(phases), by_phase, strict=True)
    ]
    report = {"settings": {"keys": 1000, "systems": systems}, "phases": points}
    steady_summary.evaluate(report)
    assert not undocumented(report)
    return re.sub(" +", " ", steady_summary.as_text(report))


def test_ratios_name_the_worst_phase_and_leave_out_idle_and_unfinished_ones():
    text = text_of(
        "1:1,2:1,0:1,3:1",
        (figures("get,0,0,1000,"), figures("get,0,0,8000,")),
        (figures("get,0,0,4000,"), figures(*["get,0,0,2000,"] * 4)),
        (figures(anonymous_mib=900.0), figures()),
        (figures("get,0,0,1000,"),),
    )
    assert "| 2/s | 1.0 / 4.0 (0.25) | 0 / 0 | 4.0 / 2.0 (0.50) | |" in text
    assert "| 3/s | 1.0 / - |" in text
    assert "| get p50, ms | 2.00 | 0.50 | 2/s |" in text
    assert "| memory, MiB | 1.00 | 1.00 | 1/s |" in text


def test_a_phase_in_which_nothing_succeeds_is_the_worst_case():
    backup = {"mib": 30.0, "seconds": 2.0, "complete": False}
    ours = figures("get,0,0,1,busy", elections=1, leader_reason="the last one was slow", backup=backup)
    text = text_of("1+backup:1", (ours, figures("get,0,0,1,")))
    assert "| completed/s | 0.00 | 0.00 | 1/s, backup |" in text
    assert "| 1/s, backup | 15.0 / - |" in text
    assert re.findall("WARNING: 1/s, backup: quorumlog (.*)", text) == [
        "had 1 error: get: busy",
        "held an election, which was triggered because the last one was slow",
        "had sent 30 MiB of an unfinished backup",
    ]


def test_one_system_has_no_ratios():
    text = text_of("1:120", [figures()], [figures(anonymous_mib=150.0)], systems=["etcd"])
    assert "| 1/s, minute 2 | 50.0 | 150 | 100 | |" in text
    assert "ratio" not in text


def test_the_light_load_only_changes_defaults():
    light = parse_arguments(["--light"])
    assert light.keys == 14_000 and [phase.rate for phase in light.phases] == [50, 200, 500]
    assert parse_arguments(["--keys", "7000", "--light"]).keys == 7000
