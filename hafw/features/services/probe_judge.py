"""What a gateway asks its DNS and DHCP servers, when, and which answers are wrong. Pure.

Silence is a failure where the program's files promise an answer, and where the same process has
answered before (ADR 0078).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from ipaddress import IPv4Address, IPv4Interface, IPv6Interface
from typing import Literal, NamedTuple

from hafw.config.attraction import attraction_method
from hafw.config.fields import Address
from hafw.config.model import ClusterConfig
from hafw.config.services import ServiceConfig
from hafw.features.services.probe_wire import DhcpAck

ROUND_S = 20.0
"""How often DNS is asked."""
DHCP_S = 600.0
"""How often DHCP is asked. The server logs each request."""
SURVEY_PAUSES_S = (15.0, 120.0)
"""The pauses after which a new process is asked everywhere again, in case it was still starting.
Later, DHCP is asked only where it has answered, because the server warns of the other requests."""
RETRY_S = 5.0
SILENT_ROUNDS_TO_FAIL = 5


class Question(NamedTuple):
    """One request of a host on a segment."""

    protocol: Literal["DNS", "DHCP"]
    segment: str
    device: str
    """The interface that has `server`. A host's broadcast arrives on the card and on the VIP's."""
    server: Address
    client: Address
    is_at_vip: bool


class DnsAnswer(NamedTuple):
    """The sender of a DNS response, and whether it refuses the client."""

    source: Address
    is_refusal: bool = False


Answers = Mapping[Question, DnsAnswer | DhcpAck | None]
"""The questions that could be asked, with None for silence."""


def questions_of(config: ClusterConfig, node: str, service: ServiceConfig) -> list[Question]:
    """Return all questions for a service. Those at a group's VIPs precede those at the card."""
    probing = service.preset.probing
    if probing is None:
        return []
    places = []
    for group in config.service_groups(service):
        for interface in attraction_method(config, group).interfaces(config.nodes[node]):
            own = config.nodes[node].segments[interface.segment].addresses
            for vip in interface.vips:
                client = _client(vip, own)
                places.append((interface.segment, interface.name, vip, client, True))
            for address in own:
                if isinstance(address, IPv4Interface):
                    place = (interface.segment, interface.parent, address.ip, address.ip, False)
                    places.append(place)
    questions = []
    for segment, device, server, client, is_at_vip in dict.fromkeys(places):
        if probing.dns_name and (is_at_vip or probing.dhcp):
            questions.append(Question("DNS", segment, device, server, client, is_at_vip))
        if probing.dhcp and server.version == 4:
            questions.append(Question("DHCP", segment, device, server, client, is_at_vip))
    return questions


def _client(vip: Address, own: list[IPv4Interface | IPv6Interface]) -> Address:
    """Return the address from which to ask a VIP: the gateway's own, best in the VIP's network."""
    candidates = [address for address in own if address.version == vip.version]
    for address in candidates:
        if vip in address.network:
            return address.ip
    return candidates[0].ip if candidates else vip


class AnswerJudge:
    """The answers of one service on one gateway, and the schedule of its questions."""

    def __init__(self, config: ClusterConfig, node: str, service: ServiceConfig) -> None:
        self._config = config
        self._node = node
        self._service = service
        self._questions = questions_of(config, node, service)
        self.promised: Collection[Question] = ()
        """The questions that the program's files say it answers."""
        self.reset()

    def reset(self) -> None:
        """Forget all answers, so that everything is asked at once."""
        self._pids: set[int] = set()
        self._served: set[Question] = set()
        self._silent_rounds: Counter[Question] = Counter()
        self._wrong: dict[Question, str] = {}
        self._surveys = 0
        self._survey_at = 0.0
        self._round_at = 0.0

    @property
    def wrong_answer(self) -> str:
        """What hosts get that is of no use to them, with the remedy, or ""."""
        probing = self._service.preset.probing
        if probing is None or not self._wrong:
            return ""
        return f"{next(iter(self._wrong.values()))}; {probing.remedy}"

    @property
    def silence(self) -> str:
        """Where hosts have got no answer for a while, or ""."""
        return self.silent_for(SILENT_ROUNDS_TO_FAIL)

    @property
    def name_families(self) -> set[int] | None:
        """The IP versions in which the service has answered DNS; None until it is asked."""
        if self._questions and not self._surveys:
            return None
        return {question.server.version for question in self._served if question.protocol == "DNS"}

    def silent_for(self, rounds: int) -> str:
        """Return where hosts have got no answer in this many rounds, or ""."""
        for question, silent_rounds in self._silent_rounds.items():
            if silent_rounds >= rounds:
                place = f" at {question.server}" if question.protocol == "DNS" else ""
                return f"hosts on {question.segment} get no {question.protocol} answer{place}"
        return ""

    def due(self, *, now: float) -> list[Question]:
        """Return the questions to ask now."""
        if now >= self._survey_at:
            if self._surveys <= len(SURVEY_PAUSES_S):
                return self._questions
            dhcp = self._served | self._wrong.keys() | self._silent_rounds.keys()
        elif now >= self._round_at:
            dhcp = self._silent_rounds.keys() | self._wrong.keys()
        else:
            return []
        # A DHCP answer is judged together with all DNS answers.
        dns = self._questions if dhcp or now >= self._survey_at else self._served
        wanted = {"DNS": dns, "DHCP": dhcp}
        return [question for question in self._questions if question in wanted[question.protocol]]

    def record(
        self, asked: list[Question], answers: Answers, pids: set[int], *, now: float
    ) -> None:
        """Judge the answers of these processes to the questions that were due."""
        if pids != self._pids and pids.isdisjoint(self._pids):
            self.reset()  # Somebody has restarted the program, perhaps with other files.
            if asked != self._questions:
                return
        self._pids = pids
        for question in asked:
            self._judge(question, answers)
        # A host's broadcast reaches all interfaces of its segment, and one answer is enough.
        with_dhcp = {question.segment for question in self._served if question.protocol == "DHCP"}
        for question in self._silent_rounds.keys() - self._served:
            if question.protocol == "DHCP" and question.segment in with_dhcp:
                del self._silent_rounds[question]
        if now >= self._survey_at:
            pauses_s = SURVEY_PAUSES_S[self._surveys :]
            self._survey_at = now + (pauses_s[0] if pauses_s else DHCP_S)
            self._surveys += 1
        self._round_at = now + (RETRY_S if self._silent_rounds else ROUND_S)

    def _judge(self, question: Question, answers: Answers) -> None:
        """Note the outcome of one question."""
        answer = answers.get(question)
        if question in answers and answer is None:
            has_stopped = question in self._served and self._must_answer(question)
            if has_stopped or question in self.promised:
                self._silent_rounds[question] += 1
            return
        self._silent_rounds.pop(question, None)
        reason = ""
        if answer is None:  # The address is gone, or the program has closed its socket there.
            self._served.discard(question)
        elif isinstance(answer, DhcpAck):
            self._served.add(question)
            reason = self._dhcp_problem(question, answer, answers)
        elif question.is_at_vip:
            self._served.add(question)
            if answer.source != question.server and not answer.is_refusal:
                reason = (
                    f"hosts on {question.segment} that ask {question.server} get the DNS answer "
                    f"from {answer.source}, and discard it"
                )
        if reason:
            self._wrong[question] = reason
        else:
            self._wrong.pop(question, None)

    def _must_answer(self, question: Question) -> bool:
        """Return False for DHCP servers on all gateways, which may agree that one is silent."""
        return question.protocol == "DNS" or self._service.is_active_only

    def _dhcp_problem(self, question: Question, options: DhcpAck, answers: Answers) -> str:
        """Return what is wrong with a DHCP answer, or "". Any other machine may be the router."""
        segment = question.segment
        owners = self._owners(segment)
        hosts_get = f"hosts on {segment} get"
        router = next(iter(options.routers), None)
        if router in owners and not self._is_next_hop(segment):
            return (
                f"{hosts_get} {owners[router]}'s own address {router} as their router, not the VIP"
            )
        if not options.name_servers:
            return ""
        first = options.name_servers[0]
        named = {owners.get(address) for address in options.name_servers}
        if first in owners and len(named) == 1 and len(set(owners.values())) > 1:
            return (
                f"{hosts_get} only {owners[first]}'s own address {first} as their name server, "
                "not the VIP"
            )
        if self._is_deaf_at(first, answers):
            return f"{hosts_get} {first} as their name server, but no DNS answer there"
        return ""

    def _owners(self, segment: str) -> dict[Address, str]:
        """Return the gateways by their own addresses on a segment."""
        owners: dict[Address, str] = {}
        for name, node in self._config.nodes.items():
            if node.role == "gateway" and segment in node.segments:
                for address in node.segments[segment].addresses:
                    owners[address.ip] = name
        return owners

    def _is_next_hop(self, segment: str) -> bool:
        """Return True if a gateway forwards what is sent to its own address on a segment."""
        node = self._config.nodes[self._node]
        for group in self._config.service_groups(self._service):
            ingress = attraction_method(self._config, group).ingress(node).get(segment)
            if ingress and ingress.next_hop:
                return True
        return False

    def _is_deaf_at(self, vip: IPv4Address, answers: Answers) -> bool:
        """Return True if DNS ignores a VIP, but has answered a later query at the own address."""
        for question, answer in answers.items():
            if question.protocol == "DNS" and question.is_at_vip and question.server == vip:
                if answer is not None or question in self._served:
                    return False
                for other, other_answer in answers.items():
                    if other.protocol == "DNS" and other.server == question.client:
                        return other_answer is not None
        return False
