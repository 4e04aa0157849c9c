"""Test the cluster of examples/aws against a mock of EC2 that moves real packets.

The soak also runs the tests marked `long`.
"""

import json
import os
import random
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from hafw.base.checksum import checksum
from hafw.base.process.instance import running_pid
from hafw.features.aws.core import WRITES_ALONE_MAX
from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_of
from hafw.lab.timeouts import wait_until
from tests.support.aws_lab import DEVICE, checked_load, mock_cloud
from tests.support.aws_load import IPV4
from tests.support.commands import hafwctl, well
from tests.support.mock_ec2 import ENIS, INSIDE, PUBLIC, ROUTES
from tests.support.time_bounds import assert_in_time
from tests.support.waiting import wait_20s, wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.gate("generations"),
]
long = pytest.mark.long
TARGETS = len(ROUTES) + 1
MARGIN_S = 0.5


def lose_zone(cloud, holder, backup):
    """Cut off and power off the holder, wait for the cloud to follow, and return the time."""
    cut_ns = cloud.cut_zone(holder)
    wait_20s("the cloud follows", lambda: cloud.ec2.points_at(backup))
    cloud.lab.power_off(holder)
    return cut_ns


def doctor():
    diagnosis = json.loads(hafwctl("doctor", "--only", "aws", "--json").stdout)
    assert {(at["node"], at["unknown"]) for at in diagnosis["subjects"]} == {(n, "") for n in ENIS}
    return {(at["node"], at["check"]): at["commands"][0] for at in diagnosis["findings"]}


@contextmanager
def api_outage(cloud):
    for caller in cloud.ec2.callers.values():
        caller.is_cut = True
    try:
        yield
    finally:
        cloud.ec2.heal()
        doctor()  # This ends the gateways' back-off.


@contextmanager
def connection():
    """Yield the client's and the server's end of a translated TCP connection."""
    with entered(namespace_of("server")):
        listener = socket.create_server((IPV4.server, 0))
    with entered(namespace_of("client")):
        near = socket.create_connection(listener.getsockname(), 10)
    far, (source, _) = listener.accept()
    with listener, near, far:
        assert source == PUBLIC
        far.settimeout(10)
        yield near, far


@contextmanager
def narrow_route(cloud, host, route):
    cloud.run(host, f"ip route add {route} mtu lock 1300")
    try:
        yield
    finally:
        cloud.run(host, f"ip route del {route}")
        cloud.run("client", "ip route flush cache")  # It remembers the path MTU.


class TestWithWitness:
    @pytest.fixture(scope="class")
    @staticmethod
    def started(tmp_path_factory):
        with mock_cloud(tmp_path_factory.mktemp("aws")) as cloud:
            yield cloud

    @pytest.fixture
    def cloud(self, started):
        started.heal()
        return started

    @pytest.mark.ci
    def test_status_shows_the_target_and_only_the_holder_has_written(self, cloud):
        holder, _ = cloud.settle()
        assert {node for node, _ in cloud.ec2.writes} == {holder}
        wait_20s(cloud.problems, lambda: not cloud.problems())
        wait_20s("hafwd has read the report", lambda: ENIS[holder] in well("status"))
        process = Path(f"/proc/{cloud.report(holder).pid}/status").read_text()
        assert "Uid:\t0" not in process
        assert "CapPrm:\t0000000000000000" in process

    def test_an_icmp_error_from_the_internet_lowers_the_clients_path_mtu(self, cloud):
        cloud.settle()
        data, ip_mtu = random.Random(1).randbytes(200_000), 14
        route = f"{IPV4.server} dev {cloud.ports['server']}"
        with connection() as (near, far), narrow_route(cloud, cloud.router, route):
            assert near.getsockopt(socket.IPPROTO_IP, ip_mtu) == 1500
            with ThreadPoolExecutor(1) as pool, far.makefile("rb") as stream:
                pool.submit(near.sendall, data)
                assert stream.read(len(data)) == data
            assert near.getsockopt(socket.IPPROTO_IP, ip_mtu) == 1300

    def test_an_icmp_error_to_the_internet_quotes_the_private_address(self, cloud):
        """AWS translates the quoted header back. The mock does not, so the server can read it."""
        holder, _ = cloud.settle()
        private = cloud.ec2.state[PUBLIC][1]
        route = f"{IPV4.client} via {private.rpartition('.')[0]}.1 dev {DEVICE}"
        with entered(namespace_of("server")):
            errors = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
        with errors, narrow_route(cloud, holder, route), connection() as (_, far):
            errors.settimeout(10)
            far.sendall(bytes(1400))
            packet, (source, _) = errors.recvfrom(2000)
        icmp, quoted = packet[20:], packet[28:48]
        assert (source, icmp[0], icmp[1], int.from_bytes(icmp[6:8])) == (PUBLIC, 3, 4, 1300)
        assert socket.inet_ntoa(quoted[16:]) == private
        assert checksum(icmp) == checksum(quoted) == 0

    def test_doctor_finds_a_backups_missing_permission_and_wrong_interface(self, cloud):
        holder, backup = cloud.settle()
        interface, writes = cloud.ec2.interfaces[ENIS[backup]], len(cloud.ec2.writes)
        cloud.ec2.callers[backup].denied.add("ReplaceRoute")
        interface.checks_source, secondary = True, interface.secondary.pop()
        interface.is_in_public_subnet = False
        cloud.ec2.associated = {INSIDE}
        try:
            found = doctor()
        finally:
            interface.is_in_public_subnet = True
            interface.checks_source, interface.secondary = False, [secondary]
            cloud.ec2.heal()
        checks = ("aws-permissions", "aws-routes", "source-check", "secondary-address")
        assert found.keys() == {(backup, check) for check in checks} | {(holder, "aws-routes")}
        assert ENIS[backup] in found[backup, "source-check"]
        assert secondary in found[backup, "secondary-address"]
        assert doctor() == {}
        assert (cloud.holders(), len(cloud.ec2.writes)) == ([holder], writes)

    def test_late_calls_of_the_old_holder_are_corrected(self, cloud):
        """The corrections are also throttled, and the reads are stale."""
        (new, old), ec2 = cloud.settle(), cloud.ec2
        with checked_load(200) as load:
            ec2.callers[old].released.clear()
            cloud.move(old, "--force")
            wait_20s("its calls are under way", lambda: ec2.callers[old].held >= TARGETS)
            ec2.writes.clear()
            cloud.move(new, "--force")
            wait_20s("the new holder writes", lambda: len(ec2.writes) == TARGETS)
            ec2.stale_s, ec2.throttled_writes = 1.0, TARGETS
            ec2.callers[old].released.set()
            wait_20s("the late calls win", lambda: ec2.points_at(old))
            wait_20s("they are corrected", lambda: ec2.points_at(new))
            assert load.lost_flows() == []
            assert load.lost_ns, "the late calls did not move any traffic"
        assert cloud.settle() == (new, old)
        assert cloud.report(new).counters["throttled"] == TARGETS

    def test_a_switchover_waits_until_aws_has_followed(self, cloud):
        _, backup = cloud.settle()
        cloud.ec2.effect_s = 1.5
        well("group", "move", "main", backup, "--yes", "--wait", "30")
        assert cloud.ec2.points_at(backup)

    def test_without_the_api_the_group_stays_with_its_traffic(self, cloud):
        holder, backup = cloud.settle()
        move = ("group", "move", "main", backup, "--yes")
        with connection() as (near, far), api_outage(cloud):
            doctor()
            wait_20s("hafwd knows", lambda: "--force" in hafwctl(*move, "--dry-run").stderr)
            for command in (move, ("node", "drain", holder, "--yes")):
                assert hafwctl(*command).returncode == 1
            assert cloud.holders() == [holder]
            cloud.move(backup, "--force")
            wait_for("the group returns", lambda: cloud.holders() == [holder], 40)
            near.sendall(b"back")
            assert far.recv(4) == b"back"

    @long
    def test_a_drain_into_an_unnoticed_outage_fails_and_only_force_makes_it_last(self, cloud):
        holder, backup = cloud.settle()
        cloud.ec2.callers[backup].released.clear()
        try:
            drain = ("node", "drain", holder, "--yes")
            assert hafwctl(*drain, "--wait", "5").returncode == 1
            assert cloud.holders() == [backup]
            with api_outage(cloud):
                wait_for("the group returns", lambda: cloud.holders() == [holder], 60)
                well("node", "online", holder)
                refusal = hafwctl("cluster", "restart", "--yes")
                assert (refusal.returncode, "--force" in refusal.stderr) == (1, True)
                well(*drain, "--force")
                assert not wait_until(10, lambda: cloud.holders() == [holder])
        finally:
            well("node", "online", holder)

    @long
    def test_a_rolling_restart_loses_no_flow(self, cloud):
        cloud.settle()
        with checked_load(200) as load:
            well("cluster", "restart", "--yes")
            assert cloud.ec2.points_at(cloud.holders()[0])
            assert load.lost_flows() == []

    @long
    def test_a_holder_that_may_not_write_gives_the_group_back(self, cloud):
        holder, backup = cloud.settle()
        cloud.ec2.throttled_writes = 1000  # Until it is ACTIVE, its dry runs must pass.
        cloud.move(backup, "--force")
        cloud.ec2.callers[backup].denied |= {"ReplaceRoute", "AssociateAddress"}
        wait_20s("the group returns", lambda: cloud.holders() == [holder])
        cloud.ec2.heal()
        assert doctor() == {}

    @long
    def test_revisions_add_a_route_and_remove_the_section(self, cloud, tmp_path):
        holder, _ = cloud.settle()
        text, added = cloud.lab.config_file.read_text(), (INSIDE, "192.0.2.0/24")
        policy = cloud.lab.config_file.with_name("policy.yaml")
        (tmp_path / "policy.yaml").write_text(policy.read_text())

        def apply(cluster):
            (tmp_path / "cluster.yaml").write_text(cluster)
            well("config", "apply", str(tmp_path), "--yes", "--force")

        apply(text[: text.index("    aws:")])
        paths = [cloud.lab.paths(node) for node in ENIS]
        wait_20s("the daemons end", lambda: not any(running_pid(at, "awsd") for at in paths))
        cloud.ec2.writes.clear()
        apply(text)
        _, backup = cloud.settle()
        cloud.ec2.change(added, ENIS[backup])
        apply(text.replace("0.0.0.0/0", f"0.0.0.0/0, {added[1]}"))
        wait_20s("the new route moves", lambda: cloud.ec2.writes)
        assert cloud.settle()[0] == holder
        assert cloud.ec2.writes == [(holder, added)]

    @long
    def test_a_frozen_daemon_is_replaced_and_catches_up(self, cloud):
        _, backup = cloud.settle()
        os.kill(cloud.report(backup).pid, signal.SIGSTOP)
        cloud.move(backup, "--force")
        wait_for("the cloud follows", lambda: cloud.ec2.points_at(backup), 30)
        assert (backup, "awsd_crashed") in cloud.problems()

    @pytest.mark.ci
    @pytest.mark.parametrize(("flows", "delay_s"), [(400, 1), pytest.param(10_000, 5, marks=long)])
    def test_the_loss_of_a_zone_loses_no_flow(self, cloud, flows, delay_s):
        holder, backup = cloud.settle()
        with checked_load(flows) as load:
            cloud.ec2.delay_s = delay_s
            cut_ns = lose_zone(cloud, holder, backup)
            lost = load.lost_flows()
        outage_s = (max(load.lost_ns) - cut_ns) / 1e9
        lease_s = cloud.lab.config.lease.base_ms / 1000
        sys.stdout.write(
            f"\n{flows} NAT flows, {flows // 10} in IPv6, lease {lease_s:g} s, API {delay_s} s: "
            f"{len(lost)} lost, outage {outage_s:.2f} s\n"
        )
        assert lost == []
        cloud_s = delay_s + cloud.ec2.effect_s
        assert outage_s > cloud_s
        assert_in_time(outage_s <= lease_s + cloud_s + MARGIN_S, f"{outage_s:.2f} s")


@pytest.mark.parametrize("flows", [400, pytest.param(10_000, marks=long)])
def test_without_replication_the_loss_of_a_zone_loses_every_tcp_connection(tmp_path, flows):
    """This is the control. UDP flows can start again as new flows with the same ports."""
    with mock_cloud(tmp_path, without=frozenset({"sync"})) as cloud:
        holder, backup = cloud.settle()
        with checked_load(flows) as load:
            lose_zone(cloud, holder, backup)
            lost = [flow for flow in load.lost_flows(5) if "tcp IPv4" in flow]
        sys.stdout.write(f"\ncontrol: {len(lost)} of {flows // 2} NAT connections in TCP lost\n")
        assert len(lost) == flows // 2
        with connection() as (near, far):
            near.sendall(b"new")
            assert far.recv(3) == b"new"


@long
def test_two_holders_without_a_witness_do_not_fight_for_ever(tmp_path):
    with mock_cloud(tmp_path, two_node=True) as cloud:
        holder, _ = cloud.settle()
        cloud.lab.silence(holder)  # Both still reach the API.
        wait_for("one yields", lambda: any("aws_contested" in cloud.codes(n) for n in ENIS), 45)
        assert cloud.holders() == list(ENIS)
        assert len(cloud.ec2.writes) <= 2 * WRITES_ALONE_MAX * TARGETS
        cloud.heal()
        holder, backup = cloud.settle()
        for _ in range(WRITES_ALONE_MAX):  # With its peer back, the holder has no limit.
            cloud.ec2.change(ROUTES[0], ENIS[backup])
            wait_20s("the route is corrected", lambda: cloud.ec2.points_at(holder))
