"""Test the worker against real servers, a real shell and the manual's recipes."""

import asyncio
import email
import json
import os
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest

from hafw.config.notifications import ReceiverConfig
from hafw.features.notifications.delivery import deliver
from hafw.features.notifications.message import Notice, compose
from hafw.features.notifications.outbox import DeliveryOutcome
from tests.support.webhook import webhook
from tests.unit.hafw.test_docs_examples import examples

pytestmark = pytest.mark.integration

AWKWARD = "$(echo a) `echo b` '\" %s <!channel>\r\nBcc: c\0"
MESSAGE = compose("lab", "gw1", [Notice("raised", "topic", "now", "gw2", AWKWARD)])


def attempt(**receiver):
    cpus = frozenset(os.sched_getaffinity(0))
    return asyncio.run(deliver(ReceiverConfig(**receiver), MESSAGE, cpus))


def send(**receiver):
    return attempt(**receiver).error


def test_a_webhook_gets_json_and_a_redirect_is_a_failure():
    with webhook("::1") as server:
        url = f"http://user:pw@[::1]:{server.server_address[1]}/hook?key=1"
        assert send(webhook=url) == ""
        server.status_for = lambda message: 302
        assert send(webhook=url) == "HTTP status 302"
    assert server.messages == [json.loads(MESSAGE.json)]
    assert server.requests == [("/hook?key=1", "Basic dXNlcjpwdw==")]
    assert "<" not in server.messages[0]["text"]


def test_a_busy_server_names_its_pause():
    with webhook("127.0.0.1") as server:
        server.status_for = lambda message: 429
        server.retry_after = "120"
        outcome = attempt(webhook=f"http://127.0.0.1:{server.server_address[1]}/")
    assert outcome == DeliveryOutcome("HTTP status 429", is_refused=False, retry_after_s=120)


def test_the_recipes_post_what_each_service_documents():
    with webhook("127.0.0.1") as server:
        for recipe in examples("notifications.md")[1]["notify"].values():
            mock = f"127.0.0.1:{server.server_address[1]}"
            url = urlsplit(recipe["webhook"])._replace(scheme="http", netloc=mock).geturl()
            assert send(webhook=url, format=recipe["format"]) == ""
    slack, discord, teams, ntfy = server.messages
    assert "&lt;!channel&gt;" in slack["text"]
    assert discord["allowed_mentions"] == {"parse": []}
    assert discord["content"].strip("`\n") == MESSAGE.text.replace("`", "'")
    [attachment] = teams["attachments"]
    assert teams["type"] == "message"
    assert attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    lines = [block["inlines"][0]["text"] for block in attachment["content"]["body"]]
    assert lines == MESSAGE.text.splitlines()
    assert ntfy == (MESSAGE.subject, MESSAGE.text)


def test_a_certificate_is_verified(tmp_path, monkeypatch):
    make = (
        "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=test "
        "-addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run(make.split(), cwd=tmp_path, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    with webhook("127.0.0.1", tls=tls) as server:
        url = f"https://127.0.0.1:{server.server_address[1]}/"
        assert "certificate" in send(webhook=url)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert"))
        assert send(webhook=url) == ""
    assert len(server.messages) == 1


def test_a_command_runs_as_nobody_and_its_error_hides_urls():
    outcome = attempt(command="echo $(id -un) https://example.org/secret; exit 3")
    assert outcome == DeliveryOutcome("exit code 3: nobody (URL)", is_refused=True)


def receive_mail(listener):
    connection, _ = listener.accept()
    connection.settimeout(20)
    with connection, connection.makefile("rb") as lines:
        connection.sendall(b"220 ready\r\n")
        while next(lines) != b"DATA\r\n":
            connection.sendall(b"250 ok\r\n")
        connection.sendall(b"354 go on\r\n")
        content = b"".join(iter(lines.__next__, b".\r\n"))
        connection.sendall(b"250 ok\r\n")
        next(lines)
        connection.sendall(b"221 bye\r\n")
    return email.message_from_bytes(content)


def test_the_mail_recipe_sends_the_text_as_it_is():
    recipe = examples("notifications.md")[-1]["notify"]["mail"]["command"]
    assert recipe.endswith("smtp://mail.example.org")
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(20)
        received = pool.submit(receive_mail, listener)
        relay = f"127.0.0.1:{listener.getsockname()[1]}"
        assert send(command=recipe.replace("mail.example.org", relay)) == ""
    mail = received.result()
    assert mail.keys() == ["From", "To", "Subject"]
    assert mail["Subject"] == MESSAGE.subject
    assert mail.get_payload().split() == MESSAGE.text.split()
