"""The promise holds under random operations. tests/stress/topic_model runs many more seeds."""

import pytest

from tests.support.topic_model import replicas, scenario
from ztransport.topics._log.log import Log
from ztransport.topics._log.skipped import Skipped
from ztransport.topics._log.subscribers import Subscribers
from ztransport.topics._log.topic import Topic

pytestmark = pytest.mark.usefixtures("without_logging")


@pytest.mark.parametrize("seed", range(40))
def test_the_promise_holds(seed):
    scenario.Scenario(seed).run()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40, 50))
def test_the_promise_holds_on_disk(seed, tmp_path):
    scenario.Scenario(seed, tmp_path).run()


@pytest.mark.parametrize("seed", range(40))
def test_a_shared_partition_has_one_reader(seed):
    replicas.Scenario(seed).run()


def evict_a_lone_name(monkeypatch):
    def is_needed(topic):
        logs = topic.logs.values()
        names = {name.key for log in logs for name in log.subscribers.held()}
        return len(names) > 1 or any(log.subscribers.unread() for log in logs)

    monkeypatch.setattr(Topic, "is_needed", is_needed)


def let_a_view_make_a_topic_live(monkeypatch):
    open_view = Subscribers.open_view

    def open_and_release(subscribers, offset):
        subscribers._is_live |= not subscribers.held()
        return open_view(subscribers, offset)

    monkeypatch.setattr(Subscribers, "open_view", open_and_release)


def count_skipped_messages_as_read(monkeypatch):
    monkeypatch.setattr(Skipped, "add", lambda *_: None)


def ignore_stamps(monkeypatch):
    check = Log.check_position
    monkeypatch.setattr(Log, "check_position", lambda log, key, at, _: check(log, key, at, None))


def begin_a_partition_without_names(monkeypatch):
    monkeypatch.setattr(Topic, "heirs", lambda *_: [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "finding"),
    [
        (evict_a_lone_name, "is forgotten"),
        (let_a_view_make_a_topic_live, "unread messages are deleted|removed with its messages"),
        (count_skipped_messages_as_read, "not told of unread messages|new name skips messages"),
        (ignore_stamps, "it skips messages|a position was refused"),
        (begin_a_partition_without_names, "is forgotten"),
    ],
)
def test_the_model_finds_a_planted_fault(monkeypatch, plant, finding):
    def run_all():
        for seed in range(200):
            scenario.Scenario(seed).run()

    plant(monkeypatch)
    with pytest.raises(AssertionError, match=finding):
        run_all()
