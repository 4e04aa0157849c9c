"""The process in which a user's classifier runs: user nobody, no capability, no queue. Shell.

It has its `Order` on standard input. Over the socket that its argument names it is given one
packet after the other, and says one message for each.
"""

from __future__ import annotations

import ctypes
import os
import pwd
import signal
import socket
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import ModuleType

import msgspec

from hafw.classifier.api import Accept, Drop, Packet
from hafw.classifier.terms import ACCEPTED, DROPPED, RAISED, READY, Order, wish_of
from hafw.flow import CHOSEN_SHIFT, USER_MARK_MASK
from hafw.privileges import User, drop_privileges

_PR_SET_PDEATHSIG = 1
_WORDS_MAX = 200


def load(order: Order) -> Callable[[Packet], object]:
    """Raises whatever the user's code does."""
    module = sys.modules["classifier"] = ModuleType("classifier")
    exec(compile(order.code, order.file, "exec", dont_inherit=True), vars(module))
    function: Callable[[Packet], object] = getattr(module, order.function)
    if not callable(function):
        raise TypeError(f"{order.function} is no function")
    return function


def answer(order: Order, function: Callable[[Packet], object], raw: bytes) -> bytes:
    try:
        match function(Packet.parse(raw)):
            case Drop():
                return DROPPED
            case Accept(owner=owner, handoff=handoff, mark=mark):
                if not 0 <= mark <= USER_MARK_MASK:
                    raise ValueError(f"mark: must be 0 to {USER_MARK_MASK:#x}")
                wish = wish_of(owner, handoff, order.candidates)
                return ACCEPTED + (wish << CHOSEN_SHIFT | mark).to_bytes(4)
            case other:
                raise TypeError(f"it returned {other!r}, not Accept() or Drop()")
    except Exception as error:  # noqa: BLE001  # The user's code may raise anything.
        return _raised(order, error)


def _raised(order: Order, error: BaseException) -> bytes:
    frames = traceback.walk_tb(error.__traceback__)
    lines = [line for frame, line in frames if frame.f_code.co_filename == order.file]
    place = f"{order.file}:{lines[-1]}: " if lines else ""
    return RAISED + f"{place}{type(error).__name__}: {error}"[:_WORDS_MAX].encode(errors="replace")


def _become_nobody() -> None:
    """No daemon of hafw runs as this user, so a classifier can signal none of them."""
    parent, who = os.getppid(), pwd.getpwnam("nobody")
    with suppress(OSError):  # The first to go when memory runs out.
        Path("/proc/self/oom_score_adj").write_text("1000")
    drop_privileges(User(who.pw_name, who.pw_uid, who.pw_gid))
    # One that hangs would not notice that classd is gone. A change of user clears this.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        sys.exit(1)


def main() -> None:
    order = msgspec.json.decode(sys.stdin.buffer.read(), type=Order)
    with socket.socket(fileno=int(sys.argv[1])) as classd:
        classd.set_inheritable(False)
        try:
            _become_nobody()
            function = load(order)
        except (Exception, SystemExit) as error:  # noqa: BLE001  # As above.
            classd.send(_raised(order, error))
            return
        classd.send(READY)
        while raw := classd.recv(1 << 16):
            classd.send(answer(order, function, raw))


if __name__ == "__main__":
    main()
