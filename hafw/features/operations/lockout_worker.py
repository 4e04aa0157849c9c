"""The worker process that tests a new revision for a lockout, before hafwd decides on it.

It gets the logins as JSON on stdin, and prints a JSON list of risks.
"""

from __future__ import annotations

import json
import sys
from ipaddress import ip_address
from pathlib import Path

import click

from hafw.config.cpus import off_the_lease_cpu
from hafw.config.load import load_installed_cluster
from hafw.features.operations.lockout import lockout_risks
from hafw.kernel.logins import Login
from hafw.policy.trace.changed import PolicyVersion


@click.command()
@click.option("--node", required=True)
@click.option("--config", required=True, type=Path, help="The cluster.yaml that hafwd runs.")
@click.argument("policy", type=Path)
@click.argument("cluster", type=Path)
def main(node: str, config: Path, policy: Path, cluster: Path) -> None:
    """Print whom POLICY and CLUSTER would lock out."""
    logins = [
        Login(ip_address(client), client_port, ip_address(server), port)
        for client, client_port, server, port in json.load(sys.stdin)
    ]
    running = load_installed_cluster(config)
    new = PolicyVersion(policy, load_installed_cluster(cluster))
    with off_the_lease_cpu(running.cpus):
        click.echo(json.dumps(lockout_risks(node, running, new, logins)))


if __name__ == "__main__":
    main()
