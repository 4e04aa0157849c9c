"""Test how the API's worker searches devices, and what it passes to the jobs of hafwctl."""

import msgspec
import pytest

from hafw.node.web import contract, jobs, model
from hafw.node.web.server.routes import ROUTES
from hafw.runtime.clients.api import Asker
from hafw.runtime.clients.hosts import Ban, HostList, HostResult, HostRow
from hafw.runtime.clients.vpn import VpnResult
from tests.support.qr_codes import decode_modules
from tests.support.web import BODIES

HOSTS = [
    HostRow(
        "printer", ("02:00:5e:10:00:01",), ("192.0.2.30",), blocked=True, ban=Ban("root", 1.0)
    ),
    HostRow("", ("02:00:5e:ab:cd:02",), ("192.0.2.117",), dhcp_name="Annas-Laptop", rx_bps=5),
]
PROFILE = "[Interface]\nPrivateKey = secret\n"


@pytest.mark.parametrize(
    ("search", "expected"),
    [
        ({}, [0, 1]), ({"words": ("PRINT",)}, [0]), ({"words": ("anna", "192.0.2.1")}, [1]),
        ({"words": ("02-00-5E-AB-CD-02",)}, [1]), ({"words": ("0200.5eab.cd02",)}, [1]),
        ({"words": ("02005e100001",)}, [0]), ({"words": ("10.0",)}, []),
        ({"blocked": True}, [0]), ({"order": "traffic", "limit": 1}, [1]),
    ],
)  # fmt: skip
def test_devices_are_found(monkeypatch, search, expected):
    monkeypatch.setattr(jobs.host_jobs, "list_hosts", lambda _scope: HostList(1, HOSTS))
    found = jobs.read(None, contract.FindHosts(**search))
    assert [row["macs"] for row in found["hosts"]] == [[*HOSTS[at].macs] for at in expected]


def test_the_api_shows_every_fact_of_a_host():
    assert model.Host.__annotations__.keys() == {*HostRow.__struct_fields__}


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize(
    "route", [at for at in ROUTES if at.scope == "hosts" and at.body], ids=lambda at: at.operation
)
def test_a_job_names_the_token_and_is_never_forced(monkeypatch, route, dry_run):
    askers = []

    def change_host(_scope, request):
        askers.append(request.asker)
        return HostResult(True, ["It changes."])

    def change_user(_scope, _name, asker, _public_key=""):
        askers.append(asker)
        return VpnResult(True, ["It changes."], profile="" if dry_run else PROFILE)

    monkeypatch.setattr(jobs.host_jobs, "change_host", change_host)
    for name in ("add_vpn_user", "remove_vpn_user"):
        monkeypatch.setattr(jobs.vpn_jobs, name, change_user)
    body = msgspec.json.encode(BODIES[route.body] | {"why": "a\x1b\nb", "dry_run": dry_run})
    answer = jobs.change(None, route.request("anna", {}, body), "desk", "192.0.2.10")
    assert askers == [Asker("API token desk", "a  b", dry_run, force=False, client="192.0.2.10")]
    assert msgspec.convert(answer, route.answer)["effects"] == ["It changes."]
    if route.answer is model.NewVpnUser and not dry_run:
        assert decode_modules(answer["qr"]) == answer["profile"] == PROFILE
