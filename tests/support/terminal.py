"""A command at a pseudo-terminal, whose questions a test answers one by one."""

import os
import pty
import re
import select
import subprocess
from contextlib import suppress


class Terminal:
    """A running command, with a controlling terminal. `said` is its output so far."""

    def __init__(self, argv, environment=None):
        self._master, slave = pty.openpty()
        self.process = subprocess.Popen(
            ["setsid", "--wait", "--ctty", *argv],
            stdin=slave, stdout=slave, stderr=slave, env=environment,
        )  # fmt: skip
        os.close(slave)
        self.said = ""
        self._answered = 0

    def type(self, line):
        self._answered = len(self.said)
        os.write(self._master, f"{line}\n".encode())

    def answer(self, answers):
        """Read the new output. If it ends in a question, type the answer of the first pattern
        that matches.
        """
        with suppress(OSError):  # EIO means that the command has ended.
            while select.select([self._master], [], [], 0.02)[0]:
                self.said += os.read(self._master, 4096).decode().replace("\r", "")
        question = self.said[self._answered :].rpartition("\n")[2]
        if question.endswith(": "):
            for pattern, line in answers.items():
                if re.search(pattern, question):
                    self.type(line)
                    return

    def close(self):
        self.process.kill()
        self.process.wait()
        os.close(self._master)
