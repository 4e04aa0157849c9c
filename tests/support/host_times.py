"""Print the times of the commands for hosts and VPN users in a large office.

Run it on an idle machine: ``tests/world -m tests.support.host_times``.
"""

import base64
import os
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from statistics import median

from tests.support.day_one import new_office, roles

HOSTS = 5000
USERS = 500
ROUNDS = 5
RULE = "  - {{from: lan, to: wan, tcp: {port}, action: accept}}"


def many_entries(document):
    """Return a hosts.yaml that has one VPN user with many more users and hosts."""
    users = ["vpn_users:"]
    for number in range(USERS):
        key = base64.b64encode(os.urandom(32)).decode()
        address = f"10.0.{9 + number // 250}.{number % 250 + 1}"
        users.append(f'  user-{number}: {{public_key: "{key}", address: {address}}}')
    hosts = ["hosts:"]
    for number in range(HOSTS):
        mac = f"02:00:5e:20:{number.to_bytes(2).hex(':')}"
        hosts.append(f'  host-{number}: {{mac: "{mac}"}}')
    return document.replace("vpn_users:", "\n".join(users)) + "\n".join(hosts) + "\n"


def measure(gateway):
    """Return the times of each command, in seconds."""
    times = defaultdict(list)

    def timed(name, words):
        time.sleep(1)
        began = time.monotonic()
        gateway.run(f"hafwctl {words} >/dev/null")
        times[name].append(time.monotonic() - began)

    for number in range(ROUNDS):
        for words in ("status", "host list", "vpn list"):
            timed(words, words)
        rule = RULE.format(port=20000 + number)
        gateway.run(f"sed -i '/^rules:/a\\{rule}' /etc/hafw/policy.yaml")
        timed("one rule", "config apply")
        timed("host name", f"host name 02:00:5e:30:00:{number:02x} new-{number}")
        timed("vpn add", f"vpn add new-user-{number}")
    return times


def main():
    with tempfile.TemporaryDirectory() as directory, new_office(Path(directory)) as office:
        active, _ = roles(office)
        active.run("hafwctl vpn add first --yes")
        file = Path(f"/proc/{active.pid}/root/etc/hafw/hosts.yaml")
        file.write_text(many_entries(file.read_text()))
        active.run("hafwctl config apply --yes")
        active.wait("hafwctl status", 90)
        for name, seconds in measure(active).items():
            sys.stdout.write(f"{name}: {median(seconds):.2f} s\n")


if __name__ == "__main__":
    main()
