"""Caches the summary of the run that this process is writing, since several steps need it."""

from __future__ import annotations

from dataclasses import replace

from ztransport_bench.record import Run, RunDirectory
from ztransport_bench.stats.statistics import Summary, summarise


class Analysis:
    """A record's summary, which is kept until a window is appended."""

    def __init__(self) -> None:
        self._summary: Summary | None = None
        self._key: object = None

    def summarise(self, record: Run | RunDirectory) -> tuple[Run, Summary]:
        """Return a run whose blocks are all measured, and its summary.

        The run is marked as complete, so that it is judged as in its final report.
        """
        run = Run(record.path, {**record.manifest, "complete": True}, record.windows)
        key = run.path, len(run.windows)
        if self._summary is None or key != self._key:
            self._summary = summarise(run)
            self._key = key
        return run, replace(self._summary, manifest=run.manifest)
