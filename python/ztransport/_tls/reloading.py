"""Watches and reloads a running node's TLS files.

Blocking work runs in a worker thread: file systems may be remote, and decrypting a key can take a
second.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import errno
import functools
import logging
import math
import os
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final

from ztransport._backends.base import Driver, Loader, running
from ztransport._errors import ConfigurationError
from ztransport._tls import expiry
from ztransport._tls.admission import Admission
from ztransport._tls.settings import TLSConfig, _FileOf
from ztransport._tls.watcher import CHECK_SECONDS, WRITTEN_SECONDS, Watcher, stamps, until
from ztransport._ztransport import Material, NodeCore

RETRY_INTERVAL_SECONDS: Final = 10.0
"""The interval at which a failed load is repeated, if it may succeed with the same files."""

FAILED: Final = (
    "%s keeps its certificates, key and trust, and reloads them by itself once its files are valid."
    " Valid new revocation lists still apply: %s"
)
LOADED: Final = "%s: %s; %d connections of revoked certificates were closed"

_TEMPORARY: Final = ("not valid yet", *map(os.strerror, errno.errorcode))
"""Words in the errors about a file that do not depend on its content alone."""

_logger = logging.getLogger("ztransport")

# A fork must wait while a thread seeds, or its child would inherit a lock that aws-lc holds. gevent
# does not patch this class of lock.
_seeding = _thread.RLock()
os.register_at_fork(
    before=_seeding.acquire, after_in_parent=_seeding.release, after_in_child=_seeding.release
)


async def begin(tls: TLSConfig | None, loader: Loader) -> Rotation | None:
    """Load a new node's TLS settings in a thread, since decrypting a key may take seconds.

    Raises the errors of `TLSConfig.load`.
    """
    if tls is None:
        return None
    rotation = Rotation(tls)
    rotation.material = await loader.run(rotation.load)
    # Otherwise the first handshake seeds the generator, and stalls the event loop. That is the
    # lesser harm under a mock clock, which may jump to the next timeout while a thread works.
    if running().is_real_time():
        await loader.run(_seed_random)
    return rotation


def _seed_random() -> None:
    with _seeding:
        Material._seed_random()


class Rotation:
    """The sources of a node's certificates, key, trust and CRLs, and whether they changed."""

    material: Material
    """The settings that are in use."""

    def __init__(self, tls: TLSConfig) -> None:
        self._tls = tls
        self._watcher = Watcher(tls.files())
        self._functions: list[_Function] = []
        wrapped = tls._with_functions(self._wrap)
        self._wrapped = wrapped if self._functions else tls
        self._refused: str | None = None
        self._is_polling = False
        self.admission = Admission(tls)

    def _wrap(self, function: Callable[[], object], file_of: _FileOf) -> _Function:
        self._functions.append(wrapped := _Function(function, file_of, self._watcher))
        return wrapped

    @property
    def files(self) -> tuple[Path, ...]:
        """The watched files. Those whose paths functions return join them at each load."""
        return (
            *self._tls.files(),
            *(function.file for function in self._functions if function.file),
        )

    def load(self) -> Material:
        """Load and validate all TLS settings. This blocks, so call it in a worker thread.

        Raises the errors of `TLSConfig.load`.
        """
        self._watcher.seen = stamps(self.files)
        for function in self._functions:
            function.is_due = True
        return self._read()

    def _read(self) -> Material:
        in_force = getattr(self, "material", None)  # The first load has no predecessor.
        material = (self._wrapped._after(in_force) if in_force else self._wrapped).load()
        self.admission.inspect(material)
        return material

    def look(self) -> Material | None:
        """Load the TLS settings if a file has changed or a retry is due; else return `None`."""
        watcher, found, now = self._watcher, stamps(self.files), time.monotonic()
        if not watcher.is_due(found, now):
            return None
        calls_functions = watcher.is_due({file: found[file] for file in self._tls.files()}, now)
        watcher.seen, watcher.retry_at = found, math.inf
        return self.load() if calls_functions else self._read()

    def _is_ready(self) -> bool:
        """Whether a load is due, and no file is still being written."""
        watcher, found, now = self._watcher, stamps(self.files), time.monotonic()
        is_due = watcher.is_due(found, now)
        if is_due and watcher.may_be_unfinished(found, now, time.time(), WRITTEN_SECONDS):
            return False
        watcher.end_wait()
        return is_due

    async def reload(
        self, load: Callable[[], Material | None], loader: Loader, node: NodeCore | None
    ) -> None:
        """Run `load` or `look`, and use the result; an edge's token endpoint has no ``node``.

        A failure is counted, logged unless it is a repeat, and raised. It does not hold back new
        revocation lists.
        """
        try:
            material = await self._run(load, loader)
            if material is not None:
                self._use(material, node, "certificates, key and trust were loaded again")
                self._refused = None
        except Exception as error:
            if self._may_recover(error):
                self._watcher.retry_at = time.monotonic() + RETRY_INTERVAL_SECONDS
            if node is not None:
                await self._add_new_crls(loader, node)
                node._count_tls_failure()
            if (reason := f"{type(error).__name__}: {error}") != self._refused:
                self._refused = reason
                _logger.warning(FAILED, _owner(node), reason)
            raise
        self.admission.warn()

    def _may_recover(self, error: Exception) -> bool:
        """Whether a load may succeed although no file changes. If not, they are not read again."""
        # A function that has returned a path may write that file again, or return another.
        if self._functions or not isinstance(error, ConfigurationError):
            return True
        reason = str(error)
        is_about_file = any(reason.startswith(f"{file}: ") for file in self.files)
        return not is_about_file or any(words in reason for words in _TEMPORARY)

    async def _run(self, load: Callable[[], Material | None], loader: Loader) -> Material | None:
        try:
            return await loader.run(load)
        except BaseException as error:
            if not isinstance(error, Exception):
                # A cancelled load still runs, and marks the files as seen.
                self._watcher.retry_at = -math.inf
            raise

    async def _add_new_crls(self, loader: Loader, node: NodeCore) -> None:
        while (in_force := self.material)._crl_periods():
            update = functools.partial(in_force._with_new_crls, self._wrapped._fetch_trust)
            updated = await self._run(update, loader)
            if self.material is not in_force:
                continue  # The result would undo a concurrent reload.
            if updated is not None:
                self._use(updated, node, "only new revocation lists were loaded")
            return

    def _use(self, material: Material, node: NodeCore | None, what: str) -> None:
        ended = 0 if node is None else node._publish_tls(material)
        self.material = material
        _logger.info(LOADED, _owner(node), what, ended)

    async def keep_current(self, loader: Loader, node: NodeCore | None) -> None:
        """Reload the TLS files whenever they have changed, until cancelled."""
        while True:
            await until(self._is_ready)
            # `reload` has logged and counted any failure, and the old settings stay in use.
            with contextlib.suppress(Exception):
                await self.reload(self.look, loader, node)

    async def poll(self, loader: Loader, node: NodeCore) -> None:
        """Reload the TLS files if they have changed, unless the previous poll is still running."""
        if self._is_polling:
            return
        self._is_polling = True
        try:
            with contextlib.suppress(Exception):  # `reload` has logged and counted it.
                if await loader.run(self._is_ready):
                    await self.reload(self.look, loader, node)
        finally:
            self._is_polling = False


def _owner(node: NodeCore | None) -> str:
    return "the token endpoint" if node is None else f"node {node.node_id!r}"


class _Function:
    """A function among the TLS settings, and the file whose path it has returned, if any.

    A change of such a file does not call the function again. It may be the file's writer, and each
    reload would then cause the next, also among nodes that share it.
    """

    def __init__(self, function: Callable[[], object], file_of: _FileOf, watcher: Watcher) -> None:
        self._function, self._file_of, self._watcher = function, file_of, watcher
        self._path: object = None
        self.file: Path | None = None
        self.is_due = True

    def __call__(self) -> object:
        if self.file is not None and not self.is_due:
            return self._path
        result = self._function()
        self.file, self.is_due = self._file_of(result), False
        self._path = result if self.file else None  # Keys and passwords are not kept.
        if self.file is not None:
            self._watcher.seen = self._watcher.seen | stamps([self.file])
        return result


class Rotating(NodeCore):
    """The part of a node that reloads TLS settings at run time."""

    _rotation: Rotation | None = None
    _companion: tuple[str, Rotating] | None
    _driver: Driver
    _loader: Loader
    _begin: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]
    _is_closed: bool

    async def reload_tls(self) -> None:
        """Reload the certificates, key, trust and revocation lists.

        They apply to incoming and outgoing connections from the next handshake on. An open
        connection ends with `CertificateRevoked` if the peer's certificate is now revoked, and is
        retired after 10 seconds if its pin or CA was removed from a file or bytes of ``trust``.
        Several such connections are retired in turn, 500 a second.

        Functions in the `TLSConfig` are called again, in a worker thread. Changed files are
        reloaded automatically, without this call. If it is cancelled, it has no effect, but the
        node repeats it if it watches files.

        Raises `ConfigurationError` as opening the node would, or the exception from such a
        function. The old settings then stay in use, and the failure is logged and counted. Valid
        new revocation lists take effect even so.
        """
        if self._rotation is None:
            raise ConfigurationError("the node was opened without TLS: there is nothing to reload")
        dialler = self._companion[1] if self._companion else None
        failure = None
        for node in (self, dialler):  # A failure of one must not hold back the other's lists.
            if node is not None and (rotation := node._rotation) is not None:
                try:
                    await rotation.reload(rotation.load, node._loader, node)
                except Exception as error:
                    failure = failure or error
        if failure is not None:
            raise failure

    async def _rotate(self) -> None:
        assert self._rotation is not None
        try:
            await self._rotation.keep_current(self._loader, self)
        except asyncio.CancelledError:
            if not self._is_closed:
                asyncio.get_running_loop().call_later(CHECK_SECONDS, self._poll_files)
            raise

    def _poll_files(self) -> None:
        """Watch the files from a timer, because an asyncio program has cancelled all tasks.

        A lasting task would block a program that waits until no task is left.
        """
        if self._rotation is not None and not self._is_closed:
            asyncio.get_running_loop().call_later(CHECK_SECONDS, self._poll_files)
            self._begin(functools.partial(self._rotation.poll, self._loader, self))

    async def _warn_of_expiry(self) -> None:
        rotation = self._rotation
        assert rotation is not None
        await expiry.keep_warning(self.node_id, lambda: rotation.material, self._driver)
