"""Run Schemathesis against the HTTP API on loopback: `make api-fuzz`.

    python -m tests.fuzz.http_api PATH_OF_ST [ARGUMENT...]

The server is hafw-webd's, without TLS and rate limit, and hafwd is a stand-in.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from hafw.node.web.server.limits import RateLimiter
from tests.support.web import FULL_TOKEN, FakeBackend, serving

# No schema can say which words of a search are addresses, so a valid `q` may be refused.
CONFIG = """
[[operations]]
include-operation-id = "flows"
checks.positive_data_acceptance.expected-statuses = [200, 400]
"""


def main(program, *arguments):
    unlimited = RateLimiter(per_s=1e9)
    with serving(FakeBackend(), limiter=unlimited) as server, tempfile.TemporaryDirectory() as cwd:
        Path(cwd, "schemathesis.toml").write_text(CONFIG)
        command = [
            Path(program).absolute(), "run", f"{server.url}/openapi.json", "--checks", "all",
            "--header", f"Authorization: Bearer {FULL_TOKEN}",
            "--exclude-operation-id", "events",  # The stream never ends.
            "--suppress-health-check", "too_slow", "--request-timeout", "60",
        ]  # fmt: skip
        return subprocess.run([*command, *arguments], cwd=cwd, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
