"""The Dask client of a multi-host run: assigns roles to workers, and calls each one's `Agent`."""

from __future__ import annotations

import secrets
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from importlib import metadata
from itertools import chain
from typing import Any, cast

from distributed import Client, Security
from distributed.comm import get_address_host
from distributed.versions import VersionMismatchWarning

from ztransport_bench.host.errors import BenchError, HandlerError
from ztransport_bench.plan.settings import Settings
from ztransport_bench.servers import start_up
from ztransport_bench.testbed.agent import Agent
from ztransport_bench.testbed.hosts import HostLost, Hosts
from ztransport_bench.testbed.remote import worker

__all__ = ["open_hosts", "placed"]

ROLES = ("generator", "proxy", "gateway", "broker")
CONNECT_S_MAX = 10.0
CALL_S_MAX = 60.0
"""The timeout of a call to a Dask worker. The length of one measurement is added to it."""
STARTS_USER_CODE = ("check_handler", "start_brokers", "check_client", "prepare")


class Remote:
    """An RPC proxy for the `Agent` that manages the benchmark's processes on a Dask worker.

    It also renews the agent's lease, without which the worker terminates those processes.
    """

    def __init__(self, client: Any, name: str, address: str, call_s_max: float) -> None:
        self.name = name
        self._client = client
        self._address = address
        self._run = secrets.token_hex(8)
        self._call_s_max = call_s_max
        self._is_over = threading.Event()

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return partial(self._call, method)

    def _call(self, method: str, *args: object, **kwargs: object) -> Any:
        extra_s = start_up.WAIT_S_MAX if method in STARTS_USER_CODE else 0.0
        result = self._on_worker(worker.call, self._run, method, args, kwargs, extra_s=extra_s)
        if isinstance(result, HandlerError):
            raise result
        if isinstance(result, BenchError):
            raise type(result)(f"{self.name}: {result}")
        return result

    def _on_worker(self, function: Callable[..., Any], *args: object, extra_s: float = 0.0) -> Any:
        if self._is_over.is_set():
            raise HostLost(f"worker {self.name} is lost")
        where = {"workers": [self._address], "callback_timeout": self._call_s_max + extra_s}
        try:
            return self._client.run(function, *args, **where)[self._address]
        except OSError as error:
            self._is_over.set()
            raise HostLost(f"worker {self.name} is lost ({type(error).__name__})") from None

    def begin(self, first_port: int) -> None:
        """Check the worker's benchmark version, and create an `Agent` there. Raises BenchError."""
        try:
            # The first call needs only the standard library, and fails if the package is missing.
            self._on_worker(metadata.version, "ztransport-bench")
            theirs = self._on_worker(worker.version)
        except HostLost:
            raise
        except Exception:  # a missing module can surface as any exception
            theirs = "no such package, or an older one"
        ours = worker.version()
        if theirs != ours:
            raise BenchError(
                f"worker {self.name} has another version of ztransport-bench: {theirs}, not "
                f"{ours}; install the same wheels there and restart it"
            )
        host = get_address_host(self._address)
        self._on_worker(worker.begin, self._run, self.name, host, first_port)
        threading.Thread(target=self._renew, daemon=True).start()

    def _renew(self) -> None:
        with suppress(Exception):  # the next regular call will report the lost worker
            while not self._is_over.wait(worker.LEASE_S / 4):
                self._on_worker(worker.renew, self._run)

    def end(self) -> None:
        """End this run's lease on the worker, which terminates the run's processes there."""
        with suppress(HostLost):
            self._on_worker(worker.end, self._run)
        self._is_over.set()


@contextmanager
def open_hosts(settings: Settings, first_port: int, window_s: float) -> Iterator[Hosts]:
    """Connect to a cluster, or start one over SSH, and place the roles. Raises BenchError."""
    with ExitStack() as cleanup:
        if ssh_hosts := settings.names("hosts"):
            from ztransport_bench.testbed.remote import ssh

            address, security, worker_names = cleanup.enter_context(
                ssh.cluster(ssh_hosts, settings.remote_python)
            )
        else:
            address = str(settings.scheduler)
            security = _security(settings)
            worker_names = []
        client = cleanup.enter_context(_connect(address, security))
        workers = client.scheduler_info(n_workers=-1)["workers"]
        addresses = {
            str(facts["name"]): worker_address for worker_address, facts in workers.items()
        }
        roles = placed(
            settings.names("place"), worker_names or sorted(addresses), serves=not settings.target
        )
        agents: dict[str, Agent] = {}
        for name in dict.fromkeys(name for names in roles.values() for name in names):
            remote = Remote(client, name, addresses[name], CALL_S_MAX + window_s)
            remote.begin(first_port)
            cleanup.callback(remote.end)
            agents[name] = cast("Agent", remote)
        server_agents = {role: agents[roles[role][0]] for role in ROLES[1:]}
        generators = tuple(agents[name] for name in roles["generator"])
        hosts = Hosts(generators, **server_agents, is_local=False)
        hosts.share_machines()
        yield hosts


def placed(
    places: Sequence[str], workers: Sequence[str], *, serves: bool = True
) -> dict[str, list[str]]:
    """Assign Dask workers to roles, from ROLE=WORKER words; a bare name joins the previous role.

    By default the first unassigned worker runs the server and the others generate load. If `serves`
    is false, as for external targets, all generate load. Raises BenchError.
    """
    if not workers:
        raise BenchError("the cluster has no workers: start one with dask worker on each host")
    roles = _parse_places(places, workers)
    if not serves:
        generators = roles["generator"] or list(workers)
        unused_roles = {role: [generators[0]] for role in ROLES[1:]}
        return {"generator": generators, **unused_roles}
    assigned = set(chain.from_iterable(roles.values()))
    free = [name for name in workers if name not in assigned]
    broker = roles["broker"]
    if not broker:
        broker = [free[0] if free else workers[0]]
    still_free = [name for name in free if name not in broker]
    generators = roles["generator"] or still_free or broker
    gateway = roles["gateway"] or broker
    proxy = roles["proxy"] or gateway
    return {"generator": generators, "proxy": proxy, "gateway": gateway, "broker": broker}


def _parse_places(places: Sequence[str], workers: Sequence[str]) -> dict[str, list[str]]:
    """Return the workers that `--place` names for each role. Raises BenchError."""
    roles: dict[str, list[str]] = {role: [] for role in ROLES}
    role = ""
    for word in places:
        if "=" in word:
            role, _, name = word.partition("=")
        else:
            name = word
        if role not in roles:
            raise BenchError(f"--place {word}: write ROLE=WORKER; the roles are {', '.join(ROLES)}")
        if name not in workers:
            raise BenchError(
                f"there is no worker {name}: start it, or choose among {', '.join(workers)}"
            )
        if roles[role] and (role != "generator" or name in roles[role]):
            raise BenchError(f"--place {word}: {role} is placed already; only generators repeat")
        roles[role].append(name)
    return roles


def _security(settings: Settings) -> Any:
    """Return the Dask client's TLS credentials: from the settings, or else Dask's configuration."""
    given = {
        "tls_ca_file": settings.tls_ca_file,
        "tls_client_cert": settings.tls_cert,
        "tls_client_key": settings.tls_key,
    }
    files = {name: str(path) for name, path in given.items() if path is not None}
    security = Security(**files, require_encryption=True) if files else Security()
    if str(settings.scheduler).startswith("tls://") and security.tls_ca_file is None:
        raise BenchError("a tls:// scheduler needs --tls-ca-file, --tls-cert and --tls-key")
    return security


def _connect(address: str, security: Any) -> Any:
    try:
        # Dask warns if versions of numpy etc. differ between hosts. Only ztransport's must match,
        # and `Remote.begin` checks that.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", VersionMismatchWarning)
            return Client(address, security=security, timeout=CONNECT_S_MAX, set_as_default=False)
    except (OSError, ValueError, RuntimeError, TypeError) as error:
        raise BenchError(
            f"cannot connect to the scheduler {address}: {error}; check its address and the --tls "
            "options"
        ) from None
