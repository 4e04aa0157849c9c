"""Find where the files of a DNS or DHCP server say that it answers (ADR 0096). Shell.

In doubt a file promises nothing, because a wrong promise would fail a server that works.
"""

from __future__ import annotations

import os  # noqa: TID251 - only for the encoding of files
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from ipaddress import ip_address

from hafw.config.model import ClusterConfig
from hafw.config.services import ServiceConfig
from hafw.services.dnsmasq_rules import dnsmasq_promises
from hafw.services.file_view import FileView
from hafw.services.other_files import files_read
from hafw.services.probe_judge import Question, questions_of

_COMMENT = re.compile(r"(?m)/\*[\s\S]*?\*/|(?:#|//).*$")


def promised_questions(
    config: ClusterConfig, node: str, service: ServiceConfig, contents: Mapping[str, bytes]
) -> set[Question]:
    """Return the questions that a service with these files must answer."""
    view = FileView(contents)
    questions = [
        question
        for question in questions_of(config, node, service)
        if not question.server.is_link_local and (question.is_at_vip or question.protocol != "DNS")
    ]
    if service.preset.has_dnsmasq_options:
        return set(dnsmasq_promises(config, node, service, view, questions))
    paths = dict.fromkeys([*service.paths_in(contents), *files_read(service, view)])
    text = "\n".join(_COMMENT.sub("", os.fsdecode(view.read(path) or b"")) for path in paths)
    return _declared(config, node, service, text, questions)


def _declared(
    config: ClusterConfig,
    node: str,
    service: ServiceConfig,
    text: str,
    questions: Collection[Question],
) -> set[Question]:
    """Return the questions at the addresses and on the subnets that a program's files name."""
    probing = service.preset.probing
    if probing is None or not probing.declaration or re.search(probing.restriction, text):
        return set()
    if not re.search(probing.requirement, text):
        return set()
    addresses = set()
    for value in re.findall(probing.declaration, text):
        for word in re.split(r"[\s;]+", value):
            with suppress(ValueError):
                addresses.add(ip_address(word))
    found = set()
    for question in questions:
        own = config.nodes[node].segments[question.segment].addresses
        subnets = {address.network.network_address for address in own if address.version == 4}
        if addresses & (subnets if question.protocol == "DHCP" else {question.server}):
            found.add(question)
    return found
