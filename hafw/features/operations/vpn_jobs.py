"""List, add and remove VPN users, for hafwctl and the HTTP API. Shell.

A user's private key is made in the caller's process, and goes only into the returned profile.
hafwd never gets it, so no log, audit record or revision can have it.
All functions raise HafwError.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from hafw.features.operations.scope import Scope, ask_gateway, local_gateway
from hafw.runtime.clients.api import (
    AddVpnUser,
    Asker,
    ListVpnUsers,
    PlanVpnTunnel,
    RemoveVpnUser,
)
from hafw.runtime.clients.vpn import PRIVATE_KEY, TunnelPlan, VpnList, VpnResult

_SEE = "hafwctl vpn list"


def list_vpn_users(scope: Scope) -> VpnList:
    """Return all VPN users."""
    return msgspec.convert(ask_gateway(local_gateway(scope), ListVpnUsers(), _SEE), VpnList)


def plan_vpn_tunnel(
    scope: Scope, name: str, public_key: str = "", *, tunnel: str = "", endpoint: str = ""
) -> TunnelPlan:
    """Check a new user, and return the revision that sets up a tunnel if the site needs one."""
    user = AddVpnUser(name, public_key or _new_keys()[1], tunnel, endpoint)
    reply = ask_gateway(local_gateway(scope), PlanVpnTunnel(user), _SEE)
    return msgspec.convert(reply, TunnelPlan)


def add_vpn_user(
    scope: Scope, name: str, asker: Asker, public_key: str = "", *,
    tunnel: str = "", endpoint: str = "",
) -> VpnResult:  # fmt: skip
    """Add a user to an existing tunnel. Without `public_key`, the profile has a new key."""
    private_key = PRIVATE_KEY
    if not public_key:
        private_key, public_key = _new_keys()
    request = AddVpnUser(name, public_key, tunnel, endpoint, asker)
    result = msgspec.convert(ask_gateway(local_gateway(scope), request, _SEE), VpnResult)
    return replace(result, profile=result.profile.replace(PRIVATE_KEY, private_key, 1))


def remove_vpn_user(scope: Scope, name: str, asker: Asker) -> VpnResult:
    """Revoke a user on all gateways."""
    reply = ask_gateway(local_gateway(scope), RemoveVpnUser(name, asker), _SEE)
    return msgspec.convert(reply, VpnResult)


def qr_modules(profile: str) -> list[list[bool]]:
    """Return the rows of a profile's QR code with its quiet zone, or none if it is too long.

    A dark module is True.
    """
    import segno

    try:
        code = segno.make_qr(profile, error="L")
    except segno.DataOverflowError:
        return []
    return [list(map(bool, row)) for row in code.matrix_iter()]


def _new_keys() -> tuple[str, str]:
    """Return a new private key and its public key."""
    from hafw.features.vpn.keys import new_private_key, public_key_of

    private_key = new_private_key()
    return private_key, public_key_of(private_key)
