"""Run the policy worker in forks of a process that has already imported it.

The imports are most of a small load, and the tests load hundreds of policies. Each load still has
a process of its own. Loads with a timeout, concurrent loads and all labs start an ordinary worker.
"""

import json
import os
import subprocess
import sys
import threading
import traceback
from importlib import import_module

from hafw.base.process.quick_start import spare_collections
from hafw.policy.loader.client import parse_result
from tests.support.paths import ROOT
from tests.support.policy_worker import apply_policy, worker_command

END = b"ended\n"


class ForkedWorker:
    """A source of policy workers, in the network namespace of its first call."""

    def __init__(self):
        self._process = None

    def apply_policy(self, *arguments, **options):
        """Load, check or verify a policy like the function `apply_policy`."""
        if "timeout_s" in options or threading.current_thread() is not threading.main_thread():
            return apply_policy(*arguments, **options)
        self._process = self._process or subprocess.Popen(
            [sys.executable, "-m", __name__],
            cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip
        request = [worker_command(*arguments, **options)[3:], dict(os.environ), os.getcwd()]
        self._process.stdin.write(json.dumps(request).encode() + b"\n")
        self._process.stdin.flush()
        output = b""
        while (line := self._process.stdout.readline()) not in (END, b""):
            output += line
        result = parse_result(output)
        assert result is not None, f"the policy worker gave no result: {output.decode()}"
        return result

    def close(self):
        if self._process is not None:
            self._process.communicate(timeout=90)


def serve():
    spare_collections()
    worker = import_module("hafw.policy.loader.worker")
    import_module("hafw.policy.loader.install")
    import_module("hafw.config.load").load_cluster(ROOT / "hafw/lab/cluster.yaml")
    for request in sys.stdin:
        if os.fork() == 0:
            work(worker, *json.loads(request))
        os.wait()
        os.write(1, b"\n" + END)


def work(worker, arguments, environment, directory):
    try:
        os.environ.clear()
        os.environ.update(environment)
        os.chdir(directory)
        worker.main(arguments)
    except Exception:  # noqa: BLE001 (the test fails with this text)
        traceback.print_exc(file=sys.stdout)
    finally:
        sys.stdout.flush()
        os._exit(0)


if __name__ == "__main__":
    serve()
