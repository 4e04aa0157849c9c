"""Test that hafw-classd tells a hung worker from a stall of its own."""

import socket
import time
from unittest.mock import Mock

import pytest

from hafw.classifier import daemon, protocol


@pytest.mark.parametrize("has_answered", [True, False])
def test_a_worker_is_killed_only_if_no_answer_waits(monkeypatch, has_answered):
    own_end, worker_end = socket.socketpair()
    with own_end, worker_end:
        worker = Mock(socket=own_end, start_error=lambda: "")
        monkeypatch.setattr(daemon, "ClassifierProcess", lambda _spec: worker)
        monkeypatch.setattr("hafw.classifier.queue.KernelQueue", Mock())
        classifier = daemon._Classifier(Mock(queue_packets=10, timeout_ms=100), Mock())
        on_started = dict(classifier.readers())[own_end]
        on_started()
        classifier.line.add(Mock(get_payload=lambda: b"packet"), now=0.0)
        classifier.advance(0.0)
        assert worker_end.recv(100) == b"packet"
        if has_answered:
            worker_end.send(protocol.ACCEPTED)

        classifier.supervise(daemon.HUNG_S)

        assert worker.kill.called != has_answered


@pytest.mark.parametrize("is_ready", [True, False])
def test_a_starting_worker_is_killed_only_if_no_message_waits(monkeypatch, is_ready):
    own_end, worker_end = socket.socketpair()
    with own_end, worker_end:
        worker = Mock(socket=own_end)
        monkeypatch.setattr(daemon, "ClassifierProcess", lambda _spec: worker)
        monkeypatch.setattr("hafw.classifier.queue.KernelQueue", Mock())
        classifier = daemon._Classifier(Mock(queue_packets=10, timeout_ms=100), Mock())
        if is_ready:
            worker_end.send(protocol.READY)

        classifier.supervise(time.monotonic() + daemon.START_S_MAX)

        assert worker.kill.called != is_ready
