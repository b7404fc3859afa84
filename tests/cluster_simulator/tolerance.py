"""Which losses a cluster survives, found by trying each. Voters are given as the list of their zones."""

from itertools import combinations


def meets(policy, zones):
    """Return whether a write meets the ack policy once these voters have it."""
    return policy is None or (
        len(zones) > (policy.replicas or 0)
        and all(len({*zones}) >= rule.count for rule in policy.rules or ())
    )


def survived_losses(policy, zones):
    """Return a description of each loss that the majority survives, and of each that the policy does."""
    remainders = {f"zone {lost}": [[zone for zone in zones if zone != lost]] for lost in "abcde"}
    remainders |= {f"any {lost}": [*combinations(zones, len(zones) - lost)] for lost in range(len(zones))}
    return {
        f"{what} without {loss}"
        for what, required in (("a majority", None), ("the policy", policy))
        for loss, cases in remainders.items()
        if all(2 * len(left) > len(zones) and meets(required, left) for left in cases)
    }
