"""What the tests of the core share: nodes without a runtime, groups of them, scenarios, and random steps."""
