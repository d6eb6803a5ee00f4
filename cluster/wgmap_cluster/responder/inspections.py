"""Passes an operator's question on to an agent, and keeps the answer until it is fetched.

The admin process repeats its ``InspectionQuery`` until the reply has the answer, and each
repetition sends the question again. So nothing here has a timer.
"""

from wgmap.identifiers import PeerNumber
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol import inspection
from wgmap.protocol.devices import GATEWAY_PORT
from wgmap_cluster.responder.actions import Action, RejectedError, Send
from wgmap_cluster.responder.stream_consumer import StreamConsumer
from wgmap_cluster.responder.tables import format_control_address
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.stream.messages import InspectionQuery, InspectionReply

MAX_QUESTIONS = 1024  # the oldest is forgotten


class Inspections:
    """The recent questions to agents, with their answers."""

    def __init__(self, consumer: StreamConsumer) -> None:
        self._consumer = consumer
        self._answers = dict[tuple[PeerNumber, int], inspection.Answer | None]()  # and by nonce

    def on_query(self, query: InspectionQuery) -> list[Action]:
        """Reply with the agent's answer, or else ask the agent."""
        place = query.agent, query.question.nonce
        answer = self._answers.setdefault(place, None)
        if len(self._answers) > MAX_QUESTIONS:
            del self._answers[next(iter(self._answers))]
        reply = InspectionReply(query.number, answer)
        agent = self._consumer.tables.peers.get(query.agent)
        if answer is not None or agent is None or not agent.control_key:
            return [reply]
        is_for_gateway = isinstance(query.question, inspection.DeviceQuestion)
        destination = format_control_address(agent), GATEWAY_PORT if is_for_gateway else LISP_PORT
        return [Send(destination, inspection.encode(query.question)), reply]

    def on_answer(self, agent: Peer, data: bytes) -> list[Action]:
        """Keep an agent's answer to a question that it was asked. Raises RejectedError."""
        try:
            answer = inspection.decode_answer(data)
        except ValueError as error:
            raise RejectedError("malformed") from error
        if (agent.number, answer.nonce) not in self._answers:
            raise RejectedError("unexpected_type")
        self._answers[agent.number, answer.nonce] = answer
        return []
