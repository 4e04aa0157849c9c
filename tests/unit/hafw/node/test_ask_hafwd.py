"""Test that a client waits for a long operation only if hafwd is responding."""

import threading

import pytest
import zmq

from hafw.base.paths import NodePaths
from hafw.base.process.instance import claim_instance
from hafw.runtime.clients import client
from hafw.runtime.clients.api import Ping, Reply, Request, SetChange, decode_request, encode
from hafw.runtime.clients.client import Unavailable, ask_hafwd


@pytest.fixture
def paths(tmp_path, monkeypatch):
    """Yield the paths of a node whose hafwd lock is held, so that hafwd appears to run."""
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    with claim_instance(NodePaths("gw1"), "hafwd"):
        yield NodePaths("gw1")


def test_a_hafwd_that_is_silent_is_not_waited_for_as_long_as_the_work_may_take(paths, monkeypatch):
    monkeypatch.setattr(client, "ALIVE_S", 0.1)
    answer = ask_hafwd(paths, SetChange("/lists"), 30)
    assert answer == Unavailable("silent", "hafwd did not answer in 0.1 s")


def test_one_that_answers_is_asked_for_the_work(paths):
    asked: list[Request] = []
    context = zmq.Context()
    router = context.socket(zmq.ROUTER)
    router.bind(f"ipc://{paths.hafwd_socket}")

    def answer():
        for number in range(2):
            peer, message = router.recv_multipart()
            asked.append(decode_request(message))
            router.send_multipart([peer, encode(Reply(ok=True, result={"number": number}))])

    thread = threading.Thread(target=answer)
    thread.start()
    assert ask_hafwd(paths, SetChange("/lists"), 30) == Reply(ok=True, result={"number": 1})
    thread.join()
    assert asked == [Ping(), SetChange("/lists")]
    router.close()
    context.term()
