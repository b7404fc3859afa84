"""The ack policies under which all features are tested."""

from dataclasses import replace

from raft import AckPolicy, AckRequirement, LabelRule, OnTimeout, WaitPoint

FAIL = AckPolicy(AckRequirement(rules=(LabelRule("zone", "", 2),)))
DEGRADE = replace(FAIL, on_timeout=OnTimeout.DEGRADE)
POLICIES = {
    "off": AckPolicy(),
    "fail": FAIL,
    "degrade": DEGRADE,
    "hide-fail": replace(FAIL, wait_point=WaitPoint.BEFORE_APPLY),
    "mysql": replace(DEGRADE, wait_point=WaitPoint.BEFORE_APPLY, wait_timeout_ms=10_000),
}
