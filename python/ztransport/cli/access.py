"""The command `ztransport access check`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, Final, get_args

import typer

from ztransport._base.checks import check_given
from ztransport._errors import ConfigurationError
from ztransport.cli._run import FAILED
from ztransport.cli._terminal import printable
from ztransport.config import check_choice

access = typer.Typer(no_args_is_help=True, help="Test the access rules of an edge.")

_UNSURE: Final = (
    "The rule lists no sources or issuers. If its names could have several origins at the edge, it "
    "allows only callers of the users file."
)


@access.command("check")
def check(
    file: Annotated[Path, typer.Argument(help="File with the access rules.")],
    caller: Annotated[str, typer.Argument(help="A caller's name, or anonymous.")],
    call: Annotated[
        str, typer.Argument(help="A Zeebe call such as ActivateJobs, or Service/Method.")
    ],
    resource: Annotated[
        str, typer.Argument(help="What a Zeebe call acts on, such as a job type or a process.")
    ] = "",
    source: Annotated[
        str | None,
        typer.Option(
            help="Where the caller's name comes from: token, certificate, file, directory or "
            "proxy.",
            rich_help_panel="Caller",
        ),
    ] = None,
    issuer: Annotated[
        str,
        typer.Option(
            metavar="URL",
            help="Assume that the caller's token has this issuer.",
            rich_help_panel="Caller",
        ),
    ] = "",
    tenant: Annotated[
        str | None,
        typer.Option(
            help="The call's tenant. For a call that has a tenant, the default is <default>.",
            rich_help_panel="Call",
        ),
    ] = None,
    physical_tenant: Annotated[
        str, typer.Option(help="The call's camunda-physical-tenant header.", rich_help_panel="Call")
    ] = "default",
    group: Annotated[
        list[str] | None,
        typer.Option(help="Assume that the caller is in this group.", rich_help_panel="Caller"),
    ] = None,
    role: Annotated[
        list[str] | None,
        typer.Option(help="Assume that the caller has this role.", rich_help_panel="Caller"),
    ] = None,
    scope: Annotated[
        list[str] | None,
        typer.Option(
            help="Assume that the caller's token has this scope.", rich_help_panel="Caller"
        ),
    ] = None,
) -> None:
    """Show whether CALLER may make CALL, and which rule allows it.

    The exit code is 1 if the call is denied.
    """
    # Imported here, so that the other commands start without loading the edge.
    from ztransport.edge import ANONYMOUS, Caller, Rule, _calls, zeebe
    from ztransport.edge._access import origins
    from ztransport.edge._access.grants import Table
    from ztransport.edge._access.interceptor import ANYBODY, read
    from ztransport.edge._credentials import Logins

    check_given("CALLER", caller)
    Rule(callers="*", calls=call)  # built only to raise an error for a misspelt call
    method = call.removeprefix("/") if "/" in call else f"{zeebe.SERVICE}/{call}"
    name = method.removeprefix(f"{zeebe.SERVICE}/")
    if resource and name not in zeebe.CALLS - zeebe.WITHOUT_RESOURCE:
        raise ConfigurationError(f"{name} has no resource: leave RESOURCE out")
    has_tenant = name in zeebe.CALLS - zeebe.WITHOUT_TENANT
    if tenant is not None and not has_tenant:
        raise ConfigurationError(f"{name} carries no tenant: leave --tenant out")
    tenant = tenant or (zeebe.DEFAULT_TENANT if has_tenant else "")
    groups, roles, scopes = (frozenset(given or ()) for given in (group, role, scope))
    if source is not None:
        check_choice("--source", source, get_args(_calls.Source))
    source = source or ("token" if issuer else None)
    rules = read(file)
    # This command does not know the edge's options. It assumes that the edge accepts the logins
    # that the rules or the arguments name.
    own = Logins(frozenset(filter(None, [source])), frozenset(filter(None, [issuer])))
    logins = origins.logins_named_by(rules).joined(own)
    origins.check(file, rules, logins, enforce=True)
    table = Table(rules, logins if source else Logins())
    physical_tenant = "" if physical_tenant == zeebe.DEFAULT_PHYSICAL_TENANT else physical_tenant

    def first_rule(source: Any) -> int:
        named = Caller(caller, "user", "none", source, "", "", groups, roles, scopes, issuer)
        who = ANONYMOUS if caller == ANYBODY else named
        return table.find(who, method, resource, tenant, physical_tenant)

    if number := first_rule(source):
        patterns = table.rules[number - 1].patterns
        fields = "; ".join(f"{key} {', '.join(items)}" for key, items in patterns.items())
        typer.echo(printable(f"allowed by rule {number}: {fields}"))
        if caller != ANYBODY and source != "file" and origins.lacks_origin(rules[number - 1]):
            typer.echo(_UNSURE, err=True)
        return
    others = " or ".join(filter(first_rule, get_args(_calls.Source)))
    typer.echo("denied: no rule matches" + (f"; one does with --source {others}" if others else ""))
    raise typer.Exit(FAILED)
