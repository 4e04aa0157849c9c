"""Conversion of tracked scripts and interfaces to `checks`, and of notify scripts to `on_role`.
Pure.

The meaning of each keyword is that of keepalived.conf(5).
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

from pydantic import ValidationError

from hafw.config.health_checks import CHECK_WEIGHT, CHECKS_MAX, CheckConfig
from hafw.config.roles import COMMANDS_MAX, RoleCommand
from hafw.tools.migrate.keepalived.blocks import Statement
from hafw.tools.migrate.keepalived.left_out import (
    explain_keepalived_statement,
    explain_tracked_device,
    is_conntrackd_command,
)
from hafw.tools.migrate.keepalived.names import NAME_LENGTH_MAX, group_name, unique_name
from hafw.tools.migrate.keepalived.plan import Keys, PlannedGroup
from hafw.tools.migrate.keepalived.sources import LeftOutStatement
from hafw.tools.migrate.keepalived.vrrp import (
    KeepalivedConfig,
    NotifyScript,
    VrrpInstance,
    number,
    weight_word,
)

_ARGUMENT = re.compile(r"(?:'[^']*'|[^\s'])+")
_NOT_FOR_A_SHELL = re.compile(r"(?:'[^']*'|[^'\"|&;<>$`])+")
_SCRIPT_KEYS = ("script", "interval", "timeout", "weight", "rise", "fall", "user", "init_fail")
_STATES = {"active": "MASTER", "backup": "BACKUP"}
_BY_HAND = "write it by hand in `checks` or groups.NAME.on_role"


@dataclass(slots=True)
class _Users:
    """The nodes and the groups that use one check or command, in the order of their first use."""

    line: Statement
    nodes: dict[str, None] = field(default_factory=dict)
    groups: dict[str, None] = field(default_factory=dict)


class ScriptConverter:
    """A converter of the scripts of all nodes. `files` has their configurations, by node name.

    `segment_of` maps a node's name and interface to the segment's name.
    """

    def __init__(
        self,
        files: Mapping[str, KeepalivedConfig],
        segment_of: Mapping[tuple[str, str], str],
        left_out: list[LeftOutStatement],
    ) -> None:
        self._files = files
        self._segment_of = segment_of
        self._left_out = left_out

    def checks(self, groups: Collection[PlannedGroup]) -> dict[str, Keys]:
        """Return the checks for what the groups' instances track, by name."""
        found: dict[tuple[str, str], _Users] = {}
        for group in groups:
            for node, instance in group.instances:
                for line, keys in self._tracked(group, node, instance):
                    users = found.setdefault((line.keyword, json.dumps(keys)), _Users(line))
                    users.nodes[node] = users.groups[group.name] = None
        checks: dict[str, Keys] = {}
        for (name, encoded), users in found.items():
            keys = json.loads(encoded)
            if len(users.groups) < len(groups):
                keys["groups"] = list(users.groups)
            if len(users.nodes) < len(self._files):
                keys["nodes"] = list(users.nodes)
            what = f"the tracking of {name[:40]}"
            if len(checks) >= CHECKS_MAX:
                why = f"a cluster has at most {CHECKS_MAX} checks"
                self._report(users.line, what, why, "one script that calls several")
            elif self._is_valid(CheckConfig, keys, users.line, what):
                checks[unique_name(group_name(name), checks, NAME_LENGTH_MAX)] = keys
        return checks

    def role_commands(self, group: PlannedGroup) -> list[Keys]:
        """Return the `on_role` commands for a group's notify scripts."""
        found: dict[tuple[str, str, str], _Users] = {}
        scripts = [
            (node, script) for node, instance in group.instances for script in instance.notifies
        ]
        # keepalived calls `notify` after the scripts for one state.
        for node, script in sorted(
            scripts, key=lambda pair: pair[1].statement.keyword == "notify"
        ):
            for command in self._notify_commands(node, script):
                found.setdefault(command, _Users(script.statement)).nodes[node] = None
        commands: list[Keys] = []
        for (run, when, user), users in found.items():
            if len(users.nodes) < len(self._files):
                run = f"case $HAFW_NODE in {'|'.join(users.nodes)}) {run};; esac"
            keys: Keys = {"run": run, "when": when}
            if user != "root":
                keys["user"] = user
            if len(commands) >= COMMANDS_MAX:
                why = f"a group has at most {COMMANDS_MAX} commands"
                self._report(users.line, users.line.keyword, why, "one script that calls several")
            elif self._is_valid(RoleCommand, keys, users.line, users.line.keyword):
                commands.append(keys)
        return commands

    def _tracked(
        self, group: PlannedGroup, node: str, instance: VrrpInstance
    ) -> Iterator[tuple[Statement, Keys]]:
        """Yield the instance's interface and each tracked line, if they need a check."""
        if instance.tracks_own_device and self._needs_own_check(group, node, instance):
            line = Statement(instance.file, instance.line, (instance.device,))
            yield line, {"interface": {"device": instance.device}}
            what = f"the advertisements on {instance.device[:40]}"
            why = "its failure still moves the group, but heartbeats use only links and segments"
            self._report(line, what, why, "nodes.NAME.links, unless it is listed there")
        for line in instance.tracked_devices:
            if "reverse" in line.words:
                why = "a check cannot require that an interface is down"
                self._report(line, "track_interface", why, "a `command` in `checks`")
            elif self._segment_of.get((node, line.keyword)) in group.vips:
                self._left_out.append(explain_tracked_device(line, is_watched=True))
            else:
                weight = self._weight(line, weight_word(line), instance)
                yield line, {"interface": {"device": line.keyword}} | weight
        file = self._files[node]
        for line in instance.tracked_scripts:
            ping = file.ping_of(line)
            if (script := file.scripts.get(line.keyword)) is None:
                self._report(line, "track_script", "no vrrp_script has this name")
            elif ping and ping.address in group.upstream.values():
                why = "it becomes an upstream check, which fails after 3 lost pings in 0.6 s"
                what = f"the timing of {line.keyword[:40]}"
                self._report(line, what, why, "`interval_ms` and `count` in `upstream`")
            elif keys := self._script_check(file, script, line, instance):
                yield line, keys

    def _needs_own_check(self, group: PlannedGroup, node: str, instance: VrrpInstance) -> bool:
        """Return True unless the instance's interface is a segment, or in `track_interface`."""
        if self._segment_of.get((node, instance.device)) in group.vips:
            return False
        return all(line.keyword != instance.device for line in instance.tracked_devices)

    def _script_check(
        self, file: KeepalivedConfig, script: Statement, line: Statement, instance: VrrpInstance
    ) -> Keys | None:
        """Return the check for a `vrrp_script` that `line` tracks, or report why there is none."""
        given = {statement.keyword: statement for statement in script.inner}
        for statement in script.inner:
            if statement.keyword not in _SCRIPT_KEYS:
                self._left_out.append(explain_keepalived_statement(statement))
        absent = Statement(script.file, script.line, ())
        command, user, interval, timeout, rise, fall = (
            given.get(key, absent)
            for key in ("script", "user", "interval", "timeout", "rise", "fall")
        )
        what = f"vrrp_script {script.value[:40]}"
        if not (run := self._shell_command(command, " ".join(command.words[1:]), what)):
            return None
        counts = [round(number(statement.value, 1)) or 1 for statement in (fall, rise)]
        if file.is_reversed(line):
            run = f"! {run}"
            counts.reverse()
        interval_s = number(interval.value, 1) or 1
        return {
            "command": {"run": run, "user": self._user(file, script, user.words[1:])},
            "interval_ms": round(interval_s * 1000),
            "timeout_ms": round((number(timeout.value, 0) or interval_s) * 1000),
            "fall": counts[0],
            "rise": counts[1],
        } | self._weight(line, file.weight_of(line), instance)

    def _weight(self, line: Statement, word: str, instance: VrrpInstance) -> Keys:
        """Return the key `weight` for a tracker with keepalived's weight `word`.

        Without a weight, keepalived treats the failure like that of a segment, and so does hafw by
        default. A weighted failure is a smaller one.
        """
        if not (weight := round(number(word.lstrip("+-"), 0))):
            return {}
        what = f"the effect of the weight of {line.keyword[:40]}"
        if any(line is statement for statement in instance.unheeded):
            why = "keepalived ignores a weighted tracker inside a sync group, so the check warns"
            self._report(line, what, why, "a `weight` above 0, if it should move the group")
            return {"weight": 0}
        why = "hafw has no priorities: any weight moves the group to a gateway without faults"
        self._report(line, what, why, "`weight: 0` in the check, if it should only warn")
        return {"weight": min(weight, CHECK_WEIGHT - 1)}

    def _notify_commands(self, node: str, script: NotifyScript) -> Iterator[tuple[str, str, str]]:
        """Yield the command, the role and the user for each role in which a script is called."""
        line = script.statement
        if is_conntrackd_command(" ".join(line.words[1:])):
            self._left_out.append(explain_keepalived_statement(line))
            return
        if not (run := self._shell_command(line, line.value, line.keyword)):
            return
        user = self._user(self._files[node], line, line.words[2:])
        if line.keyword != "notify":
            yield run, "active" if line.keyword == "notify_master" else "backup", user
            return
        why = "the script is called with MASTER and BACKUP only, and without a priority"
        self._report(line, "some arguments of notify", why, "check that BACKUP also covers FAULT")
        for when, state in _STATES.items():
            yield f"{run} {shlex.join((script.kind, script.name, state))}", when, user

    def _shell_command(self, line: Statement, text: str, what: str) -> str:
        """Return a script with its arguments quoted for a shell, or report it and return "".

        keepalived starts a script without a shell, and only single quotes group its arguments.
        """
        if not (text.isprintable() and _NOT_FOR_A_SHELL.fullmatch(text) and text.strip()):
            why = "it is empty or has shell syntax, which keepalived and hafw treat differently"
            self._report(line, what, why, _BY_HAND)
            return ""
        return shlex.join(word.replace("'", "") for word in _ARGUMENT.findall(text))

    def _user(self, file: KeepalivedConfig, line: Statement, given: tuple[str, ...]) -> str:
        """Return the user of a script whose own user and group, if any, are `given`."""
        user, *group = given or file.script_user or ("",)
        if not user:
            why = "the files do not tell whether that user exists, so the script runs as root"
            self._report(line, "the default user keepalived_script", why, "set `user`")
        if group and group[0].lstrip(":") not in ("", user):
            why = "a command runs with the groups of its user"
            self._report(line, "the group of a script", why, "add the user to that group")
        return user or "root"

    def _is_valid(
        self, model: type[CheckConfig | RoleCommand], keys: Keys, line: Statement, what: str
    ) -> bool:
        """Return True if cluster.yaml accepts the keys, and report them otherwise."""
        try:
            model.model_validate(keys)
        except ValidationError as error:
            key = ".".join(map(str, error.errors()[0]["loc"]))
            self._report(line, what, f"cluster.yaml does not accept its `{key}`", _BY_HAND)
            return False
        return True

    def _report(self, line: Statement, what: str, why: str, instead: str = "") -> None:
        """Report that a statement, or the part `what` of it, was not carried over."""
        self._left_out.append(LeftOutStatement(line.file, line.line, what, why, instead))
