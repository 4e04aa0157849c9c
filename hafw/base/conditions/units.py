"""The conditions of the `services` in cluster.yaml, as they run on a gateway."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, WARNING, Failover, Follows, Kind, Need

SERVICE_FAILED = Kind(
    "service_failed",
    FAILURE,
    "service {service} does not work[: {reason}]",
    "on {node}: [`systemctl status {unit}`; after the repair, `systemctl reset-failed {unit}`"
    "|repair what services.{service} in cluster.yaml runs]",
    extra=["groups"],
    takes=Need.NAMES,
    failover=Failover.BLOCKED,
)
"""The service has failed on this gateway, or could not start if the gateway took over."""

SERVICE_EDIT_SET_ASIDE = Kind(
    "service_edit_set_aside",
    WARNING,
    "service {service} started from the revision, and an edit that was not applied is now {file}",
    "on {node}: copy that file back and run `hafwctl config apply`, or delete it",
    failover=Failover.UNAFFECTED,
)
"""The warning also ends with the next revision that changes the service."""

ENDPOINT_UNRESOLVED = Kind(
    "endpoint_unresolved",
    WARNING,
    "service {service} cannot dial the peer in {file}, because its name does not resolve",
    "correct the Endpoint, or try its name on {node} with `getent ahosts`; hafwd keeps trying",
    failover=Failover.UNAFFECTED,
)
"""The tunnel works for its other peers. Only the first such peer of a service is reported."""

NO_NAME_SERVER = Kind(
    "no_name_server",
    FAILURE,
    "service {service} cannot resolve outside names, because {file} has no usable name server",
    "add a name server to that file on {node}, or a line server=ADDRESS to dnsmasq's file",
    extra=["groups"],
    takes=Need.NAMES,
    failover=Failover.BLOCKED,
)
"""dnsmasq has no upstream server on this gateway, or would have none after a takeover."""

NAME_SERVERS_SILENT = Kind(
    "name_servers_silent",
    FAILURE,
    "service {service} cannot resolve outside names, because no upstream name server answers",
    "repair those servers, or add a line server=ADDRESS with another one to dnsmasq's file",
    extra=["groups"],
    follows=[
        Follows("provider_silent", node="node"),
        Follows("provider_not_forwarding", node="node"),
        Follows("provider_unanswered", node="node"),
        Follows("default_router_silent", node="node"),
        Follows("provider_refuses_login", node="node"),
        Follows("provider_conflict", node="node"),
        Follows("provider_no_router", node="node"),
        Follows("upstream_check_fails", node="node"),
    ],
    takes=Need.NAMES,
    failover=Failover.UNAFFECTED,
)
"""The ACTIVE gateway has asked for several names for ten seconds, and has had no answer."""

NAME_SERVERS_OUTDATED = Kind(
    "name_servers_outdated",
    FAILURE,
    "its name servers come from a provider's line that no longer has any, and a reboot loses them",
    "give the provider name_servers in cluster.yaml, or write your own /etc/resolv.conf on {node}",
    failover=Failover.UNAFFECTED,
)
