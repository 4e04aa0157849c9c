"""The process that runs a user's classifier, as user nobody and without capabilities. Shell.

It reads its settings from standard input. It then receives packets one at a time on the socket
named by its argument, and sends one answer for each.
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

from hafw.base.errors import ConstraintError
from hafw.base.flow import CHOSEN_SHIFT, USER_MARK_MASK
from hafw.base.process.privileges import User, drop_privileges
from hafw.classifier.api import Accept, Drop, Packet
from hafw.classifier.protocol import ACCEPTED, DROPPED, RAISED, READY, ClassifierSpec, encode_hint

_PR_SET_PDEATHSIG = 1
_MESSAGE_LENGTH_MAX = 200


def load(order: ClassifierSpec) -> Callable[[Packet], object]:
    """Execute a classifier's source code and return its function. Raises whatever that code
    raises.
    """
    module = sys.modules["classifier"] = ModuleType("classifier")
    exec(compile(order.code, order.file, "exec", dont_inherit=True), vars(module))
    function: Callable[[Packet], object] = getattr(module, order.function)
    if not callable(function):
        raise TypeError(f"{order.function} is not a function")
    return function


def answer(order: ClassifierSpec, function: Callable[[Packet], object], raw: bytes) -> bytes:
    """Run the classifier on a raw packet and return the encoded verdict or error for
    hafw-classd.
    """
    try:
        match function(Packet.parse(raw)):
            case Drop():
                return DROPPED
            case Accept(owner=owner, handoff=handoff, mark=mark):
                if not 0 <= mark <= USER_MARK_MASK:
                    raise ValueError(f"mark: must be 0 to {USER_MARK_MASK:#x}")
                hint = encode_hint(owner, handoff, order.candidates)
                return ACCEPTED + (hint << CHOSEN_SHIFT | mark).to_bytes(4)
            case other:
                raise TypeError(f"it returned {other!r}, not Accept() or Drop()")
    except Exception as error:  # noqa: BLE001  # The user's code may raise anything.
        return _raised(order, error)


def _raised(order: ClassifierSpec, error: BaseException) -> bytes:
    """Encode an exception from the user's code, with its file and line, as a message for
    hafw-classd.
    """
    frames = traceback.walk_tb(error.__traceback__)
    lines = [line for frame, line in frames if frame.f_code.co_filename == order.file]
    place = f"{order.file}:{lines[-1]}: " if lines else ""
    kind = ValueError if isinstance(error, ConstraintError) else type(error)
    return RAISED + f"{place}{kind.__name__}: {error}"[:_MESSAGE_LENGTH_MAX].encode(
        errors="replace"
    )


def _become_nobody() -> None:
    """Drop privileges to user nobody, and arrange to be killed when the parent process ends.

    No hafw daemon runs as this user, so a classifier cannot signal any of them.
    """
    parent = os.getppid()
    who = pwd.getpwnam("nobody")
    with suppress(OSError):  # Be killed first when memory runs out.
        Path("/proc/self/oom_score_adj").write_text("1000")
    drop_privileges(User(who.pw_name, who.pw_uid, who.pw_gid))
    # A hung worker would not notice that classd is gone. Changing the user clears this setting.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        sys.exit(1)


def main() -> None:
    """Load the classifier, then answer packets until hafw-classd closes the socket."""
    order = msgspec.json.decode(sys.stdin.buffer.read(), type=ClassifierSpec)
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
