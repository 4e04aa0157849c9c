"""hafwctl policy import: convert a router's ruleset to a policy."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from hafw.base.durable import write_output
from hafw.base.errors import ConfigError, RefusedError, StateError
from hafw.cli.scope import DEFAULT_CONFIG, find_scope
from hafw.cli.show.render import format_option, print_rows

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig
    from hafw.tools.migrate.firewall.report import ImportNote

SHOWN_MAX = 10
"""The most rules that are printed for one reason; `--json` has them all."""


def _parse_pairs(
    _context: click.Context, _option: click.Parameter, given: tuple[str, ...]
) -> dict[str, str]:
    """Parse the ``OLD=NEW`` values of a repeated option into a dictionary, as a click callback."""
    pairs = dict(text.partition("=")[::2] for text in given)
    if len(pairs) < len(set(given)) or not all(old and new for old, new in pairs.items()):
        raise click.BadParameter("write OLD=NEW, and each OLD once")
    return pairs


@click.command("import")
@click.argument("files", nargs=-1, required=True, type=click.Path(path_type=Path))
@click.option(
    "--config",
    "config_file",
    envvar="HAFW_CONFIG",
    default=DEFAULT_CONFIG,
    show_default=True,
    type=click.Path(dir_okay=False, path_type=Path),
    help="The cluster.yaml that the policy is for.",
)
@click.option(
    "--output",
    default="policy.yaml",
    show_default=True,
    type=click.Path(dir_okay=False, path_type=Path),
    help="The policy to write; its other files go beside it.",
)
@click.option(
    "--device",
    "devices",
    multiple=True,
    metavar="OLD=NEW",
    callback=_parse_pairs,
    help="Map an interface of the old router to a segment (eth0=wan), to an entry of `devices`, "
    "or to `none`.",
)
@click.option(
    "--address",
    "addresses",
    multiple=True,
    metavar="OLD=NEW",
    callback=_parse_pairs,
    help="Map an address of the old router to a VIP. If NEW is a segment, that segment's VIP is "
    "used.",
)
@click.option("--nft", "only_nft", is_flag=True, help="Keep all chains as they are, in nft.")
@click.option("--force", is_flag=True, help="Replace files that exist.")
@format_option
def import_(
    files: tuple[Path, ...],
    config_file: Path,
    output: Path,
    devices: dict[str, str],
    addresses: dict[str, str],
    only_nft: bool,
    force: bool,
    fmt: str,
) -> None:
    """Convert a router's iptables, nftables or Shorewall rules to a policy.

    FILES are the output of iptables-save, ip6tables-save and `ipset save`, files for `nft -f`, or
    Shorewall's directory. Rules that policy.yaml cannot express go to an nft file. The report
    shows how each rule was converted, and whether the policy equals the original. Nothing is
    loaded. If the policy may allow more than the original, it is still written, and the exit code
    is 1.
    """
    from hafw.config.load import load_cluster
    from hafw.tools.migrate.firewall.importer import import_policy
    from hafw.tools.migrate.firewall.review import review

    if output.suffix == ".nft":
        raise click.BadParameter("name the YAML file, such as policy.yaml", param_hint="--output")
    if config_file == Path(DEFAULT_CONFIG) and not config_file.exists():
        try:
            config_file = find_scope(None, None).config_file
        except StateError:
            raise click.UsageError(f"there is no {config_file}: name one with --config") from None
    cluster = load_cluster(config_file)
    imported = import_policy(
        files, cluster, devices=devices, addresses=addresses, name=output.name, only_nft=only_nft
    )
    review(imported, cluster)
    _write(
        {output.with_name(name): text for name, text in imported.files.items()}, files, force=force
    )
    if fmt == "pretty":
        click.echo("\n".join(_report_lines(imported.notes)))
    else:
        rows = [
            {"outcome": n.outcome, "file": n.origin.file, "line": n.origin.line}
            | {"rule": n.origin.text, "why": n.why}
            for n in imported.notes
        ]
        print_rows(rows, fmt)
    click.echo(f"wrote {', '.join(str(output.with_name(n)) for n in imported.files)}", err=True)
    _check(output, cluster)
    if any(note.outcome == "more open" for note in imported.notes):
        raise RefusedError(
            f"{output} may allow more than the original: the comment at its top says where"
        )
    click.echo(f"read it, then: hafwctl config apply {output} --confirm 60s", err=True)
    click.echo("if hafw does not run yet, put it into /etc/hafw for hafwctl setup", err=True)


def _write(texts: dict[Path, str], originals: tuple[Path, ...], *, force: bool) -> None:
    """Write the generated files. Never replace an original, and other files only with `force`."""
    try:
        for file in filter(Path.exists, texts):
            if any(map(file.samefile, originals)):
                raise RefusedError(f"{file} is the original: name another --output")
            if not force:
                raise RefusedError(f"{file} exists, and nothing was written: --force replaces it")
        for file, text in reversed(texts.items()):  # Write the policy after the files it names.
            file.parent.mkdir(parents=True, exist_ok=True)
            write_output(file, text.encode())
    except OSError as error:
        raise StateError(f"{file} cannot be written: {error.strerror}") from None


def _check(file: Path, cluster: ClusterConfig) -> None:
    """Validate the generated policy, and raise RefusedError if it needs manual fixes."""
    from hafw.policy.lint.gap import Gap
    from hafw.policy.lint.warnings import lint, warning_texts, with_lines
    from hafw.policy.loader.dry_run import check_nft_syntax
    from hafw.policy.reader import read_policy

    try:
        document, policy = read_policy(file, cluster)
        if not check_nft_syntax(document, policy, cluster):
            click.echo("nft could not try it here: run `hafwctl check` on a gateway", err=True)
    except ConfigError as error:
        raise RefusedError(f"this must be fixed by hand:\n{error}") from None
    gaps = [found for found in lint(policy, cluster, asks_kernel=True) if isinstance(found, Gap)]
    for text in with_lines(document, warning_texts(gaps)):
        click.echo(f"an apply will refuse this: {text}", err=True)


def _report_lines(notes: list[ImportNote]) -> Iterator[str]:
    """Yield the lines of the import report, grouped by outcome and reason, the most serious
    last.
    """
    from hafw.tools.migrate.firewall.report import RuleOrigin
    from hafw.tools.migrate.keepalived.names import escape_unprintable

    alike: dict[tuple[str, str], list[RuleOrigin]] = {}
    for note in notes:
        origins = alike.setdefault((note.outcome, note.why), [])
        if note.origin.text:
            origins.append(note.origin)
    for (outcome, why), origins in reversed(alike.items()):
        count = f"{len(origins)} rule{'s' if len(origins) > 1 else ''}" if origins else ""
        yield escape_unprintable(": ".join(filter(None, (outcome, count, why))))
        if outcome not in ("yaml", "not needed"):
            for origin in origins[:SHOWN_MAX]:
                line = f":{origin.line}" if origin.line else ""
                yield escape_unprintable(f"    {origin.file}{line}: {origin.text.strip()[:200]}")
            if len(origins) > SHOWN_MAX:
                yield f"    and {len(origins) - SHOWN_MAX} more (--json has all)"
