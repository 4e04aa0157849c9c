"""The conditions of the `services` in cluster.yaml, as they run on a gateway."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, WARNING, Kind

SERVICE_FAILED = Kind(
    "service_failed",
    FAILURE,
    "service {service} does not work[: {reason}]",
    "on {node}: [`systemctl status {unit}`; after the repair, `systemctl reset-failed {unit}`"
    "|repair what services.{service} in cluster.yaml runs]",
    extra=["groups"],
)
"""The service has failed on this gateway, or could not start if the gateway took over."""

ENDPOINT_UNRESOLVED = Kind(
    "endpoint_unresolved",
    WARNING,
    "service {service} cannot dial the peer in {file}, because its name does not resolve",
    "correct the Endpoint, or try its name on {node} with `getent ahosts`; hafwd keeps trying",
)
"""The tunnel works for its other peers. Only the first such peer of a service is reported."""
