"""A responder passes a question on, and keeps only the answer of the agent that it has asked."""

from unittest.mock import Mock

import pytest

from support.builders.tables import enrolled
from wgmap.protocol import inspection
from wgmap_cluster.responder.actions import RejectedError
from wgmap_cluster.responder.inspections import Inspections
from wgmap_cluster.stream.messages import InspectionQuery, InspectionReply

ASKED, OTHER = enrolled("a1", "10.66.1.1/32"), enrolled("a2", "10.66.2.1/32")
QUERY = InspectionQuery(1, ASKED.number, inspection.HostQuestion(7))
ANSWER = inspection.HostAnswer(7, 2, 0, ())


def test_a_question_is_repeated_until_the_asked_agent_answers() -> None:
    inspections = Inspections(Mock(tables=Mock(peers={ASKED.number: ASKED})))
    for agent, data in (OTHER, inspection.encode(ANSWER)), (ASKED, inspection.MESSAGE + b"junk"):
        send, reply = inspections.on_query(QUERY)
        assert (inspection.decode_question(send.datagram), reply.answer) == (QUERY.question, None)
        with pytest.raises(RejectedError):
            inspections.on_answer(agent, data)
    inspections.on_answer(ASKED, inspection.encode(ANSWER))
    assert inspections.on_query(QUERY) == [InspectionReply(1, ANSWER)]
