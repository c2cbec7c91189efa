"""`everstep events` tells people of groups and steps, and not of the protocol."""

import re

import pytest

from everstep.core.events import EventKind, JobEvent
from everstep.core.status.event_sentences import sentence


@pytest.mark.parametrize("kind", EventKind)
def test_no_sentence_has_an_inner_name(kind):
    members = dict.fromkeys(("members", "joined", "left", "donors"), ("a#7",))
    event = JobEvent(kind=kind, replica_id="a", incarnation=7, quorum_id="7.7", **members)
    assert not re.search("7|quorum|member|rendezvous|history", sentence(event))


def test_a_change_of_the_groups_names_the_step_and_who_is_gone():
    event = JobEvent(kind=EventKind.QUORUM_CHANGED, member_count=2, left=("b#3",), step=12)
    assert sentence(event) == "the job continues at step 12 with 2 groups, without group b"


def test_workers_are_said_to_end_only_if_there_were_any():
    assert sentence(JobEvent(kind=EventKind.RENDEZVOUS_CLOSED)) == ""
    assert sentence(JobEvent(kind=EventKind.RENDEZVOUS_CLOSED, member_count=2)) == "the workers end"
