"""The execution of one workflow under one claim: its attempts, its end, its rollback or its halt."""
