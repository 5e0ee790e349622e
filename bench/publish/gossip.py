"""The results page's section on what the encryption of gossip costs."""

from __future__ import annotations

from comparisons.sim import table
from publish import readme
from ztransport_bench.record import Record


def paragraphs(simulation: Record) -> list[str]:
    """State the time to seal and to open a full datagram, and how that time was measured.

    Raises KeyError if the record lacks the experiment `codec`.
    """
    cells = table.select(simulation, "codec")
    if not cells:
        raise KeyError("codec")
    results = cells[0]["results"]
    seal_us, open_us = (results[step]["p50"] / 1_000 for step in ("seal", "open"))
    times = (
        f"**Sealing a full datagram of {results['datagram_bytes']:,} bytes takes "
        f"{seal_us:.1f} µs, and opening it takes {open_us:.1f} µs.**"
    )
    method = "These are the medians of a loop in Rust, with ChaCha20-Poly1305."
    return [times, f"{method} They were measured {readme.machine(simulation)}."]
