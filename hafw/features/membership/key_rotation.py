"""Rotate the sync key on all gateways (ADR 0008). Shell.

`cluster.membership.rotation` makes the decisions. The gateway on which `hafwctl key rotate` is
typed asks the gateways for one step after another.

Each gateway fetches the new key from the source over hafwd's channel. The channel's encryption
depends on the old key, so the new one is also encrypted with a secret from an X25519 exchange.
"""

from __future__ import annotations

import asyncio
import hmac
import time  # noqa: TID251 - a shell, which reads the clock
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from cluster.membership import rotation
from hafw.base.crypto.cipher import Cipher, cipher_factory
from hafw.base.crypto.keyring import Keyring, decode_keyring, encode_keyring, read_keyring
from hafw.base.errors import HafwError, PeerError, RefusedError
from hafw.base.ipc.untrusted import one_line
from hafw.features.membership.rotate import take_step
from hafw.runtime.peers import GatewayPeers

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

STEP_TOPIC = "key-rotation"
FETCH_TOPIC = "new-sync-key"
FETCH_S = 5.0
ASK_S = 15.0
STEP_S = 15.0
"""How long a refused step is repeated. It waits for beacons, and for `rotation.SETTLED_S`."""
POLL_S = 0.2
_PUBLIC_BYTES = 32
_NONCE = bytes(12)
"""Each secret encrypts only one message."""


class StepRequest(msgspec.Struct, frozen=True):
    """A request to a gateway for one step of a rotation. ``report`` only asks for its keys."""

    step: rotation.Step | Literal["report"]
    source: str = ""
    without: tuple[str, ...] = ()


class StepAnswer(msgspec.Struct, frozen=True):
    """A gateway's keys after a step, as fingerprints by key number, or why it refuses the step."""

    error: str = ""
    opens: dict[int, int] = {}
    seals: int = 0

    @property
    def phase(self) -> str:
        """The gateway's phase of rotation."""
        return rotation.step_of(self.opens, self.seals)


class KeyRotation:
    """A gateway's part in rotations: it leads its own, and takes the steps that others ask for."""

    def __init__(self, peers: GatewayPeers) -> None:
        self._peers = peers
        self._paths = peers.paths
        if self._paths.node in peers.names:
            peers.channel.serve(STEP_TOPIC, self._serve_step)
            peers.channel.serve(FETCH_TOPIC, self._serve_key)

    async def rotate(self, without: tuple[str, ...], *, dry_run: bool) -> dict[str, Any]:
        """Make a rotation, or complete one that was interrupted. Raises HafwError."""
        if strangers := sorted(set(without) - set(self._peers.others)):
            raise RefusedError(f"{strangers[0]} is not another gateway of this cluster")
        names = [name for name in self._peers.names if name not in without]
        try:
            answers = await self._survey(names, without)
        except RefusedError as error:
            raise RefusedError(f"{error}; nothing was changed") from None
        if not dry_run:
            phases = {name: answer.phase for name, answer in answers.items()}
            source, steps = rotation.plan(phases)
            for name, step in steps:
                answers[name] = await self._insist(name, StepRequest(step, source, without))
        own = answers[self._paths.node]
        return {"gateways": names, "key": own.seals, "fingerprint": own.opens[own.seals]}

    async def _survey(self, names: list[str], without: tuple[str, ...]) -> dict[str, StepAnswer]:
        """Return the keys of these gateways. Raises RefusedError if one cannot take part."""
        request = StepRequest("report", without=without)
        answers = {name: await self._ask(name, request) for name in names}
        for name, answer in answers.items():
            if answer.error:
                raise RefusedError(f"{name}: {answer.error}")
        return answers

    async def _insist(self, name: str, request: StepRequest) -> StepAnswer:
        """Ask a gateway for a step until it has taken it. Raises RefusedError after `STEP_S`."""
        deadline = time.monotonic() + STEP_S
        while True:
            try:
                answer = await self._ask(name, request)
            except RefusedError as error:
                problem = str(error)
            else:
                if not answer.error:
                    return answer
                problem = f"{name}: {answer.error}"
            if time.monotonic() >= deadline:
                raise RefusedError(
                    f"{problem}. The rotation is not complete: run hafwctl key rotate again"
                )
            await asyncio.sleep(POLL_S)

    async def _ask(self, name: str, request: StepRequest) -> StepAnswer:
        """Send a request to a gateway, which may be this one. Raises RefusedError."""
        if name == self._paths.node:
            return await self._answer(request)
        message = msgspec.msgpack.encode(request)
        encoded = await self._peers.channel.ask_about(name, STEP_TOPIC, message, ASK_S)
        try:
            answer = msgspec.msgpack.decode(encoded or b"", type=StepAnswer)
        except ValueError:
            raise RefusedError(
                f"{name} is down, or has other keys: see hafwctl status. Start it, or leave it "
                f"behind with --without {name}"
            ) from None
        return msgspec.structs.replace(answer, error=one_line(answer.error))

    async def _serve_step(self, message: bytes) -> bytes:
        """Answer another gateway's request for a step. Raises PeerError."""
        try:
            request = msgspec.msgpack.decode(message, type=StepRequest)
        except ValueError:
            raise PeerError("not a step of a rotation") from None
        return msgspec.msgpack.encode(await self._answer(request))

    async def _answer(self, request: StepRequest) -> StepAnswer:
        """Take a step on this gateway."""
        try:
            source = await self._fetch(request.source) if request.step == "accept" else None
            ring = await asyncio.to_thread(
                take_step, self._paths, request.step, source, request.without
            )
        except HafwError as error:
            return StepAnswer(str(error))
        return StepAnswer("", ring.fingerprints, ring.seals)

    async def _fetch(self, source: str) -> Keyring | None:
        """Return the source's keyring, or None if its rotation is over. Raises HafwError."""
        if source not in self._peers.others:
            raise RefusedError(f"{source} is not another gateway of this cluster")
        private, public = _new_key_pair()
        answer = await self._peers.channel.ask_about(source, FETCH_TOPIC, public, FETCH_S)
        if answer is None:
            raise RefusedError(f"{source} does not send the new key")
        if not answer:
            return None
        cipher = _shared_cipher(private, answer[:_PUBLIC_BYTES])
        try:
            ring = decode_keyring(cipher.open_bytes(_NONCE, answer[_PUBLIC_BYTES:], b"") or b"")
        except ValueError:
            raise PeerError(f"{source} has sent no valid keyring") from None
        return ring if ring.other else None

    async def _serve_key(self, peer_public: bytes) -> bytes:
        """Return the keyring, encrypted for a gateway, but only during a rotation."""
        ring = await asyncio.to_thread(read_keyring, self._paths.sync_key)
        if ring.other is None:
            return b""
        private, public = _new_key_pair()
        cipher = _shared_cipher(private, peer_public)
        return public + cipher.seal_bytes(_NONCE, encode_keyring(ring), b"")


def _new_key_pair() -> tuple[X25519PrivateKey, bytes]:
    """Return a private key for one exchange, and its public key."""
    # hafwd is smaller without this import.
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    private = X25519PrivateKey.generate()
    return private, private.public_key().public_bytes_raw()


def _shared_cipher(private: X25519PrivateKey, peer_public: bytes) -> Cipher:
    """Return the cipher that both ends of an exchange derive. Raises PeerError."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

    try:
        secret = private.exchange(X25519PublicKey.from_public_bytes(peer_public))
    except ValueError:
        raise PeerError("not a public key") from None
    return cipher_factory()(hmac.digest(secret, b"hafw new sync key", "sha256"))
