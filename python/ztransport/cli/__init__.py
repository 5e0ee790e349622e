"""The `ztransport` command. No logic here: commands parse, call, print, and choose an exit code.

0 is success, 2 a mistake of the caller or of the machine, told in one line with how to mend it.
`ztransport bench` is in the package ztransport-bench, which this one finds by its entry point.
"""

from __future__ import annotations

import sys
from importlib import metadata
from pathlib import Path
from typing import Annotated, NoReturn

MISTAKE, INTERRUPTED = 2, 130


def _missing(error: ModuleNotFoundError) -> str:
    name = str(error.name).partition(".")[0]
    return f"ztransport: no module {name}: pip install {name}"


try:
    import typer

    import ztransport as zt
    from ztransport import audit_commands, members, serving, tls_commands
    from ztransport._terminal import printable
    from ztransport.users import users
except ModuleNotFoundError as error:
    sys.stderr.write(f"{_missing(error)}\n")
    sys.exit(MISTAKE)
except KeyboardInterrupt:
    sys.exit("ztransport: interrupted before anything was done: run the same command again")

__all__ = ["main"]

app = typer.Typer(add_completion=False, no_args_is_help=True, pretty_exceptions_enable=False)
app.add_typer(tls_commands.certs, name="certs")
app.add_typer(tls_commands.tls, name="tls")
app.add_typer(audit_commands.audit, name="audit")
app.add_typer(users, name="users")


def _show_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"ztransport {zt.__version__}")
        raise typer.Exit


@app.callback()
def _ztransport(
    *,
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show it.")
    ] = False,
) -> None:
    """Framed messages over TLS 1.3 between Python processes."""


NO_BENCH = (
    "the benchmark is a package of its own, ztransport-bench, and not installed: "
    "run `pip install . ./bench` in a checkout of ztransport"
)
# These read their own options: the roles also run where typer is not installed.
PASSED_ON = {"allow_extra_args": True, "ignore_unknown_options": True, "help_option_names": []}


@app.command("broker", context_settings=PASSED_ON)
def broker_command(context: typer.Context) -> None:
    """Queue and push messages, and answer requests; --help shows the options."""
    serving.run_command("broker", context.args)


@app.command("gateway", context_settings=PASSED_ON)
def gateway_command(context: typer.Context) -> None:
    """Pass requests and streams on to brokers; --help shows the options."""
    serving.run_command("gateway", context.args)


@app.command("edge", context_settings=PASSED_ON)
def edge_command(context: typer.Context) -> None:
    """Take the calls of client applications; --help shows the options."""
    # The other commands need none of it, and start sooner.
    from ztransport.edge.command import main as run_edge

    run_edge(context.args)


@app.command("members")
def members_command(
    seeds: Annotated[list[str], typer.Argument(metavar="HOST:PORT...")],
    cluster: Annotated[str, typer.Option(help="The cluster's name.")],
    key_file: Annotated[
        Path | None, typer.Option(help="The cluster key: 32 bytes or 64 hexadecimal digits.")
    ] = None,
    sealing: Annotated[str | None, typer.Option(help="none, if nothing is sealed.")] = None,
    protocol: Annotated[str, typer.Option(help="zt/1 or zeebe.")] = "zt/1",
    transport: Annotated[str, typer.Option(help="udp or tcp.")] = "udp",
    listen: Annotated[str, typer.Option(help="Where to listen.")] = "127.0.0.1:0",
    certificate_chain: Annotated[Path | None, typer.Option(help="For TLS.")] = None,
    private_key: Annotated[Path | None, typer.Option(help="For TLS.")] = None,
    once: Annotated[bool, typer.Option(help="Show the table once and leave.")] = False,
) -> None:
    """Show a cluster's members as a live table, or their changes line by line where no terminal is.

    To be told, it joins them as an observer.
    """
    tls = None
    if certificate_chain is not None or private_key is not None:
        tls = zt.TLSConfig(certificate_chain_path=certificate_chain, private_key_path=private_key)
    observer = members.Observer(
        seeds=tuple(seeds),
        cluster=cluster,
        key=None if key_file is None else members.read_key(key_file),
        sealing=sealing,  # type: ignore[arg-type]
        protocol=protocol,  # type: ignore[arg-type]
        transport=transport,  # type: ignore[arg-type]
        listen=listen,
        tls=tls,
    )
    members.run(observer, once=once)


@app.command("bench", context_settings=PASSED_ON)
def bench_command(context: typer.Context) -> None:
    """Measure what encryption costs; needs the package ztransport-bench."""
    found = metadata.entry_points(group="ztransport.commands", name="bench")
    if not found:
        _leave(f"ztransport: {NO_BENCH}", MISTAKE)
    raise typer.Exit(found["bench"].load()(context.args))


def main() -> None:
    """Run the command; what is wrong is one line on standard error and an exit code."""
    try:
        code = app(standalone_mode=False)
    except ModuleNotFoundError as error:
        _leave(_missing(error), MISTAKE)
    except zt.Error as error:  # it may quote a peer
        _leave(f"ztransport: {printable(str(error))}", MISTAKE)
    except OSError as error:
        _leave(f"ztransport: {error}", MISTAKE)
    except typer.TyperException as error:
        _leave(_misused(error), MISTAKE)
    if code == INTERRUPTED:
        _leave("ztransport: interrupted", code)
    sys.exit(code if isinstance(code, int) else 0)


def _leave(line: str, code: int) -> NoReturn:
    typer.echo(line, err=True)
    sys.exit(code)


def _misused(error: typer.TyperException) -> str:
    """What is wrong with the arguments, in one line; the help where there were none."""
    said = error.format_message()
    if not said or "Usage: " in said:
        return said
    path = getattr(getattr(error, "ctx", None), "command_path", "ztransport")
    return f"ztransport: {' '.join(said.split()).rstrip('.')}: see {path} --help"
