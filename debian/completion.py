"""Generate hafwctl's completion scripts for bash, zsh and fish from its parser.

The scripts contain every word, so pressing TAB starts no Python.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import click

from hafw.cli.main import cli

FILES = ("<files>",)
"""The marker that stands for file names in a list of allowed values."""


@dataclass
class Command:
    """The words that may follow one hafwctl command.

    `below` and `options` map subcommands and options to their help. `values` has the allowed
    values of each option that takes one, and is empty for free text. `arguments` has the allowed
    positional words.
    """

    path: str
    below: dict[str, str] = field(default_factory=dict)
    options: dict[str, str] = field(default_factory=dict)
    values: dict[str, Sequence[str]] = field(default_factory=dict)
    arguments: Sequence[str] = ()


def commands() -> Iterator[Command]:
    """Yield hafwctl itself and all its subcommands."""
    yield from _walk(cli, click.Context(cli, info_name="hafwctl", **cli.context_settings), "")


def _walk(command: click.Command, ctx: click.Context, path: str) -> Iterator[Command]:
    """Yield the completion data of a click command and of all commands below it."""
    found = Command(path)
    for parameter in command.get_params(ctx):
        if isinstance(parameter, click.Option):
            if parameter.hidden:
                continue
            text = (parameter.help or "").partition(". ")[0].rstrip(".")
            for word in (*parameter.opts, *parameter.secondary_opts):
                if word.startswith("--"):
                    found.options[word] = " ".join(text.split())
                    if not parameter.is_flag and not parameter.count:
                        found.values[word] = _values(parameter.type)
        else:
            found.arguments = (*found.arguments, *_values(parameter.type))
    below = []
    if isinstance(command, click.Group):
        for name in command.list_commands(ctx):
            inner = command.get_command(ctx, name)
            assert inner is not None, name
            found.below[name] = inner.get_short_help_str(200).rstrip(".")
            below.append((inner, click.Context(inner, parent=ctx, info_name=name), name))
    yield found
    for inner, inner_ctx, name in below:
        yield from _walk(inner, inner_ctx, f"{path} {name}".strip())


def _values(kind: click.ParamType) -> Sequence[str]:
    """Return the words that a parameter type allows: its choices, `FILES`, or none for free
    text.
    """
    if isinstance(kind, click.Choice):
        return [str(choice) for choice in kind.choices]
    return FILES if isinstance(kind, click.Path | click.File) else ()


BASH = """\
# Generated from hafwctl's parser.
_hafwctl() {
  local at= word words= files= options= i
  local current=${COMP_WORDS[COMP_CWORD]} before=${COMP_WORDS[COMP_CWORD-1]}
  # bash takes --format=json for three words.
  if [[ $current == = ]]; then
    current=
  elif [[ $before == = ]]; then
    before=${COMP_WORDS[COMP_CWORD-2]}
  fi
  for ((i = 1; i < COMP_CWORD; i++)); do
    word=${COMP_WORDS[i]}
    case "$at/$word" in
      @BELOW@) at=${at:+$at }$word ;;
    esac
  done
  case "$at/$before" in
@VALUES@
    *)
      case $at in
@COMMANDS@
      esac
      if [[ $current == -* || -z $words$files ]]; then
        words=$options files=
      fi ;;
  esac
  COMPREPLY=()
  if [[ $files ]]; then
    compopt -o default
  else
    COMPREPLY=($(compgen -W "$words" -- "$current"))
  fi
}
complete -F _hafwctl hafwctl
"""


def bash() -> str:
    """Return the completion script for bash."""
    found = list(commands())
    return _fill_template(
        BASH,
        BELOW=_subcommand_pattern(found),
        VALUES="\n".join(
            f'    "{place}") {_bash_offer(words)} ;;' for place, words in _option_values(found)
        ),
        COMMANDS="\n".join(
            f'        "{c.path}") {_bash_offer([*c.below, *c.arguments])} '
            f'options="{" ".join(c.options)}" ;;'
            for c in found
        ),
    )


def _bash_offer(words: Sequence[str]) -> str:
    """Return the bash assignments that offer these words, or file names, as completions."""
    return f'words="{" ".join(_words(words))}" files={"1" if FILES[0] in words else ""}'


ZSH = """\
#compdef hafwctl
# Generated from hafwctl's parser.
local at= word files=
local -a offered options
for word in ${words[2,CURRENT-1]}; do
  case "$at/$word" in
    (@BELOW@) at=${at:+$at }$word ;;
  esac
done
case "$at/${words[CURRENT-1]}" in
@VALUES@
esac
case $at in
@COMMANDS@
esac
if [[ $PREFIX == -* || -z "$offered$files" ]]; then
  _describe option options
elif [[ $files ]]; then
  _files
else
  _describe command offered
fi
"""


def zsh() -> str:
    """Return the completion script for zsh."""
    found = list(commands())
    return _fill_template(
        ZSH,
        BELOW=_subcommand_pattern(found),
        VALUES="\n".join(
            f'  ("{place}") {"_files" if allowed == FILES else _zsh_words(allowed)}; return ;;'
            for place, allowed in _option_values(found)
        ),
        COMMANDS="\n".join(
            f'  ("{c.path}") offered=({_described(c.below or _without_help(c.arguments))})'
            f" options=({_described(c.options)}) files={1 if FILES[0] in c.arguments else ''} ;;"
            for c in found
        ),
    )


def _zsh_words(words: Sequence[str]) -> str:
    """Return the zsh command that offers these words as an option's value."""
    return f"compadd -- {' '.join(words)}" if words else "_message value"


def _described(words: dict[str, str]) -> str:
    """Format words with their help as quoted arguments for zsh's _describe."""
    return " ".join(_quoted(f"{word}:{text}" if text else word) for word, text in words.items())


FISH = """\
# Generated from hafwctl's parser.
function __hafwctl_at
  set -l at
  for word in (commandline -opc)[2..]
    if contains -- "$at/$word" @BELOW@
      set at (string trim -- "$at $word")
    end
  end
  test "$at" = "$argv[1]"
end
complete -c hafwctl -f
@COMMANDS@
"""


def fish() -> str:
    """Return the completion script for fish."""
    found = list(commands())
    lines = []
    for command in found:
        start = f"complete -c hafwctl -n '__hafwctl_at \"{command.path}\"'"
        lines += [f"{start} -a {name} -d {_quoted(text)}" for name, text in command.below.items()]
        if words := _words(command.arguments):
            lines.append(f"{start} -a '{' '.join(words)}'")
        if FILES[0] in command.arguments:
            lines.append(f"{start} -F")
        for option, text in command.options.items():
            allowed = command.values.get(option)
            value = " -rF" if allowed == FILES else f" -xa '{' '.join(allowed or ())}'"
            lines.append(
                f"{start} -l {option[2:]}{'' if allowed is None else value} -d {_quoted(text)}"
            )
    below = [f'"{c.path}/{name}"' for c in found for name in c.below]
    return _fill_template(FISH, BELOW=" ".join(below), COMMANDS="\n".join(lines))


def _subcommand_pattern(found: Sequence[Command]) -> str:
    """Return a shell case pattern that matches every "command/subcommand" pair."""
    return "|".join(f'"{command.path}/{name}"' for command in found for name in command.below)


def _option_values(found: Sequence[Command]) -> list[tuple[str, Sequence[str]]]:
    """Return "command/option" and the allowed values for each option that takes a value."""
    return [(f"{c.path}/{option}", allowed) for c in found for option, allowed in c.values.items()]


def _without_help(allowed: Sequence[str]) -> dict[str, str]:
    """Map each allowed word to an empty help text."""
    return dict.fromkeys(_words(allowed), "")


def _words(allowed: Sequence[str]) -> list[str]:
    """Return the allowed values without the marker for file names."""
    return [word for word in allowed if word != FILES[0]]


def _quoted(text: str) -> str:
    """Quote a text for the shell, in single quotes."""
    return "'" + text.replace("'", "'\\''") + "'"


def _fill_template(template: str, **parts: str) -> str:
    """Replace each @NAME@ in a template with the part of that name."""
    return re.sub(r"@([A-Z]+)@", lambda match: parts[match[1]], template)
