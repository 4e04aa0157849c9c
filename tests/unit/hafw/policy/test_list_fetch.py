"""Test the worker that fetches lists, against servers on loopback and a stand-in resolver."""

import asyncio
import os
import socket
import ssl
import sys
import threading
from base64 import b64encode
from contextlib import suppress
from ipaddress import ip_address, ip_network
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hafw.base.errors import RefusedError
from hafw.base.process import runner
from hafw.base.process.privileges import user_of
from hafw.kernel.routes import KernelRoute
from hafw.lists.list_sources import ListSource
from hafw.lists.refreshes import FetchResult, FetchTask, Validators, unpack_ranges
from hafw.node.web.certificate import create_self_signed, server_context
from hafw.policy.fetch import client, download, feed, resolve
from hafw.policy.schema.addresses import AddressList, list_of
from tests.support.list_servers import FeedServer, serving

LIST = "198.18.0.0/24 ; one\n2001:db8:66::1\n"
OK = b"HTTP/1.1 200 OK\r\n"


@pytest.fixture(autouse=True)
def _no_resolver_and_no_routes(monkeypatch):
    lookup = socket.getaddrinfo

    def on_loopback(host, *more, **options):
        assert host == "127.0.0.1"
        return lookup(host, *more, **options)

    monkeypatch.setattr(socket, "getaddrinfo", on_loopback)
    monkeypatch.setattr(feed, "read_local_routes", list)


@pytest.fixture
def server():
    with serving(FeedServer()) as running:
        yield running


def read(url, known=None, **more):
    return feed.Feed(FetchTask(ListSource(60, url, **more), known or Validators())).read()


def texts(result):
    ranges = unpack_ranges(result)
    return AddressList(tuple(ranges[4]), tuple(ranges[6])).texts()


def redirect(location):
    return f"HTTP/1.0 302 Found\r\nLocation: {location}\r\n\r\n".encode()


def test_a_download_is_repeated_only_if_something_has_changed(server):
    url, server.pages["/a"] = f"{server.url}/a", LIST
    first = read(url)
    assert texts(first) == ["198.18.0.0/24", "2001:db8:66::1"]
    assert read(url, first.validators).unmodified
    assert texts(read(url, first.validators, local=("198.18.0.0/24",))) == ["2001:db8:66::1"]
    server.pages["/a"] = "198.18.0.9\n"
    assert texts(read(url, first.validators)) == ["198.18.0.9"]


def test_the_date_is_a_validator_too_and_a_bad_etag_is_none(server):
    date = "Sat, 01 Jan 2000 00:00:00 GMT"
    fields = f"ETag: \xe9\r\nLast-Modified: {date}\r\nContent-Length: {len(LIST)}"
    server.pages["/"] = OK + f"{fields}\r\n\r\n{LIST}".encode()
    read(server.url, read(server.url).validators)
    headers = server.requests[-1][2]
    assert (headers["If-Modified-Since"], headers["If-None-Match"]) == (date, None)


@pytest.mark.system
@pytest.mark.parametrize(
    "page",
    [
        "", "# only a comment\n", "<html>s3cret</html>", f"{LIST}s3cret\n", "0.0.0.0/0\n",
        "2000::/3\n", "192.0.2.7\n", "198.18.0.1;198.18.0.2\n", "198.18.0.1\n" * 200,
        b"", b"s3cret\r\n\r\n", b"HTTP/1.0 500 s3cret\r\n\r\n" + LIST.encode(),
        b"HTTP/1.0 304 Same\r\n\r\n", b"HTTP/1.0 206 Part\r\n\r\n" + LIST.encode(),
        OK + b"Content-Length: 99\r\n\r\n" + LIST.encode(),
        OK + b"Transfer-Encoding: chunked\r\n\r\nb\r\n198.18.0.1\n\r\n",
        OK + b"Content-Encoding: gzip\r\n\r\n" + LIST.encode(),
        OK + b"\r\n" + b"198.18.0.1\n" * 200, OK + b"\r\n\x1f\x8b\0\0\xff",
        OK + b"\r\n198.18.0.1\n198.18.0.4",
        redirect("/a"), redirect("file:///s3cret"), redirect("https://[s3cret"),
    ],
)  # fmt: skip
def test_a_bad_download_is_refused_and_the_reason_quotes_nothing(server, page, monkeypatch):
    monkeypatch.setattr(download, "BYTES_MAX", 2000)
    server.pages["/a"] = page
    with pytest.raises(RefusedError) as raised:
        read(server.url.replace("//", "//me:s3cret@") + "/a?s3cret", local=("192.0.2.0/24",))
    assert "s3cret" not in str(raised.value)
    assert len(server.requests) <= 1 + download.REDIRECTS_MAX


def test_a_body_without_a_length_has_no_validators_and_needs_a_clean_end_of_tls(
    server, tmp_path, monkeypatch
):
    server.pages["/"] = OK + b'ETag: "1"\r\n\r\n' + LIST.encode()
    assert not read(server.url).validators.etag
    create_self_signed(file := tmp_path / "server.pem", "feeds", ["127.0.0.1"])
    monkeypatch.setenv("SSL_CERT_FILE", str(file))
    with serving(FeedServer(tls=server_context(file))) as secure:  # It sends no close_notify.
        secure.pages = server.pages
        with pytest.raises(RefusedError):
            read(secure.url)
        assert secure.requests


def test_a_silent_server_is_given_up(monkeypatch):
    monkeypatch.setattr(download, "SILENCE_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(RefusedError):
        read(f"http://127.0.0.1:{silent.getsockname()[1]}/")


def test_a_password_goes_only_to_its_own_server(server):
    with serving(FeedServer()) as other:
        server.pages = {"/a": redirect("/b"), "/b": redirect(f"{other.url}/c")}
        other.pages["/c"] = LIST
        assert texts(read(server.url.replace("//", "//me:p%40ss@") + "/a"))
    sent = [headers["Authorization"] for *_, headers in (*server.requests, *other.requests)]
    assert sent == [f"Basic {b64encode(b'me:p@ss').decode()}"] * 2 + [None]


@pytest.mark.parametrize(
    ("start", "location"),
    [("https://a.test/", "http://a.test/"), ("http://a.test/", "http://b.test/")],
)
def test_a_redirect_to_another_host_or_from_tls_needs_tls(start, location):
    with pytest.raises(RefusedError):
        download.redirected(urlsplit(start), location)
    assert download.redirected(urlsplit(start), location.replace("http", "https"))


@pytest.mark.parametrize(
    ("address", "is_trusted", "works"),
    [("127.0.0.1", True, True), ("127.0.0.1", False, False), ("127.0.0.2", True, False)],
)
def test_the_certificate_is_verified(address, is_trusted, works, tmp_path, monkeypatch):
    create_self_signed(file := tmp_path / "server.pem", "feeds", [address])
    monkeypatch.setenv("SSL_CERT_FILE", str(file) if is_trusted else os.devnull)
    with serving(FeedServer(tls=server_context(file))) as secure:
        secure.pages["/"] = LIST
        if works:
            assert texts(read(secure.url))
        else:
            with pytest.raises(ssl.SSLCertVerificationError):
                download._follow(urlsplit(secure.url), Validators(), ssl.create_default_context())
            with pytest.raises(RefusedError):
                read(secure.url)
        assert len(secure.requests) == works


def test_the_site_s_networks_are_left_out_unless_that_is_switched_off(tmp_path, monkeypatch):
    route = KernelRoute(4, "10.0.0.0/9", ("198.18.0.1",), "static")
    monkeypatch.setattr(feed, "read_local_routes", lambda: [route])
    (file := tmp_path / "a b").write_text("0.0.0.0\n10.0.0.0/8\n198.18.0.0/31\n2001:db8::/47\n")
    result = read(file.as_uri(), local=("2001:db8:1::/48",))
    assert texts(result) == ["10.128.0.0/9", "198.18.0.0", "2001:db8::/48"]
    assert result.left_out
    file.write_text("0.0.0.0/0\n")
    assert texts(read(file.as_uri(), except_local=False)) == ["0.0.0.0/0"]


def test_a_file_is_read_again_when_it_is_replaced(tmp_path):
    (file := tmp_path / "feed").write_text(LIST)
    known = read(file.as_uri()).validators
    assert read(file.as_uri(), known).unmodified
    (tmp_path / "new").write_text(LIST.replace("66", "77"))
    (tmp_path / "new").rename(file)
    assert "2001:db8:77::1" in texts(read(file.as_uri(), known))
    os.mkfifo(tmp_path / "pipe")
    for bad in (tmp_path, tmp_path / "pipe", tmp_path / "missing"):
        with pytest.raises(RefusedError):
            read(bad.as_uri())


def test_too_many_entries_are_refused(monkeypatch):
    monkeypatch.setattr(feed, "ENTRIES_MAX", 1)
    with pytest.raises(RefusedError):
        feed.parse_feed(LIST.encode(), AddressList())


WORDS = [b"198.18.0.1", b"::", b"/8", b"-", b"\n", b"\xff\xfe", b"\0", b"{", b" ", b"192.0.2.1"]


@settings(derandomize=True, deadline=None)
@given(st.lists(st.sampled_from(WORDS) | st.binary(max_size=3), max_size=8).map(b"".join))
def test_any_content_is_refused_or_gives_what_hafwd_accepts(content):
    with suppress(RefusedError):
        result = feed.parse_feed(content, list_of([ip_network("192.0.2.0/24")]))
        assert texts(msgspec.msgpack.decode(msgspec.msgpack.encode(result), type=FetchResult))


@pytest.mark.parametrize("ends", [[], [1], [2, 1], [1, 5, 5, 6], [7, 8, 1, 2]])
def test_hafwd_refuses_ranges_that_are_not_sorted_and_disjoint(ends):
    with pytest.raises(ValueError):
        unpack_ranges(FetchResult(ranges={4: b"".join(end.to_bytes(4) for end in ends)}))


# ---- host names ---------------------------------------------------------------------------------


def test_each_family_of_a_name_succeeds_or_fails_by_itself(monkeypatch):
    none, again = socket.EAI_NONAME, socket.EAI_AGAIN
    table = {
        "both": (["198.18.0.1", "198.18.0.1"], ["2001:db8::1"]),
        "ipv4": (["198.18.0.1"], socket.EAI_NODATA),
        "half": (again, ["2001:db8::1"]),
        "gone": (none, none),
        "filtered": (["0.0.0.0"], ["::"]),
    }

    def lookup(name, family):
        found = table[name][family == socket.AF_INET6]
        if isinstance(found, int):
            raise socket.gaierror(found, "")
        return found

    monkeypatch.setattr(resolve, "LOOKUPS_MAX", 3)
    found = {
        name: ([str(ip_address(one)) for one in answer.addresses], answer.failed)
        for name, answer in resolve.resolve([*table], lookup).items()
    }
    assert found == {
        "both": (["2001:db8::1", "198.18.0.1"], ()),
        "ipv4": (["198.18.0.1"], ()),
        "half": (["2001:db8::1"], (4,)),
        "gone": ([], ()),
        "filtered": ([], (4, 6)),
    }


def test_a_lookup_that_hangs_counts_as_failed(monkeypatch):
    monkeypatch.setattr(resolve, "RESOLVE_S", 0.01)
    released = threading.Event()
    answers = resolve.resolve(["a"], lambda *_: released.wait() and [])
    released.set()
    assert answers["a"].failed == (4, 6)


# ---- the process --------------------------------------------------------------------------------


def fetch(url):
    return asyncio.run(client.fetch(FetchTask(ListSource(60, url, except_local=False))))


def test_the_worker_downloads_without_root_and_without_showing_its_url(server, monkeypatch):
    pids, seen = [], {}
    monkeypatch.setattr(runner, "set_oom_score", lambda pid, _: pids.append(pid))

    def page(output):
        seen.update({n: Path(f"/proc/{pids[0]}/{n}").read_text() for n in ("status", "cmdline")})
        output.write(OK + b"\r\n" + LIST.encode("utf-16"))

    server.pages["/s3cret"] = page
    assert texts(fetch(f"{server.url}/s3cret")) == ["198.18.0.0/24", "2001:db8:66::1"]
    assert f"Uid:\t{os.geteuid() or user_of('lists').uid}\t" in seen["status"]
    assert f"CapPrm:\t{0:016}" in seen["status"]
    assert "s3cret" not in seen["cmdline"]


def test_the_worker_resolves_names_without_root(monkeypatch):
    code = f"""
from hafw.policy.fetch import worker
def lookup(name, family):
    status = open("/proc/thread-self/status").read()
    wanted = "Uid:\t{os.geteuid() or user_of("lists").uid}\t", "CapPrm:\t{0:016}"
    return ["192.0.2.1"] if all(line in status for line in wanted) else []
worker.system_lookup = lookup
worker.main()
"""
    monkeypatch.setattr(client, "COMMAND", (sys.executable, "-c", code))
    result = asyncio.run(client.fetch(FetchTask(ListSource(60, hosts=("a.example.org",)))))
    assert result.hosts["a.example.org"].addresses == (ip_address("192.0.2.1").packed,)


@pytest.mark.parametrize(
    ("code", "limit_s"),
    [
        ("raise SystemExit(1)", 120),
        ("print('nonsense')", 120),
        (r"import os; os.write(1, b'\x81\xa5error\xa2\x1b[')", 120),
        ("while True: print(' ' * 9999)", 120),
        ("import signal; signal.pause()", 0.2),
    ],
)
def test_a_worker_that_misbehaves_is_an_error_and_is_gone(code, limit_s, monkeypatch):
    pids = []
    monkeypatch.setattr(runner, "set_oom_score", lambda pid, _: pids.append(pid))
    monkeypatch.setattr(client, "COMMAND", (sys.executable, "-c", code))
    monkeypatch.setattr(client, "FETCH_S_MAX", limit_s)
    monkeypatch.setattr(client, "OUTPUT_BYTES_MAX", 1 << 16)
    monkeypatch.setattr(runner, "KILLED_S_MAX", 60)
    assert (fetch("file:///unused").error == client.INVALID) == (limit_s > 1)
    assert not Path(f"/proc/{pids[0]}").exists()
