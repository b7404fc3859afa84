"""A recorded hit shortens a search, and never ends it."""

from types import SimpleNamespace

from tests.support import last_hits
from tests.support.seeds import first_violation


def seeds_tried(hit):
    tried = []

    def run(seed):
        tried.append(seed)
        return SimpleNamespace(violation=seed == hit)

    first_violation(run)
    return tried


def test_a_search_begins_with_the_recorded_hit_and_goes_on(tmp_path, monkeypatch):
    monkeypatch.setattr(last_hits, "NOTED", tmp_path / "noted")
    monkeypatch.setattr(last_hits, "RECORDED", tmp_path / "recorded")
    last_hits.RECORDED.write_text("{}")
    assert seeds_tried(2) == [0, 1, 2]
    last_hits.record_hits()
    assert seeds_tried(2) == [2]
    assert seeds_tried(3) == [2, 0, 1, 3]
