"""The colours, markers and SVG output that all charts share.

The palette is Okabe and Ito's, which is safe for colour blindness. No chart relies on colour alone.
"""

from __future__ import annotations

import html
import io
import re
from collections.abc import Iterable
from contextlib import AbstractContextManager
from typing import Any

import matplotlib as mpl
import matplotlib.style
from matplotlib.figure import Figure

from ztransport_bench.plan.variants import GATEWAY_TLS
from ztransport_bench.stats import statistics as st

GREY = "#999999"
BLACK = "#000000"
ORANGE = "#e69f00"
SKY = "#56b4e9"
GREEN = "#009e73"
YELLOW = "#f0e442"
BLUE = "#0072b2"
VERMILION = "#d55e00"
PURPLE = "#cc79a7"
WAY_COLOURS = {
    st.PLAIN: BLACK,
    st.CONTROL_1: GREY,
    st.CONTROL_2: GREY,
    st.TLS: BLUE,
    st.MTLS: SKY,
    GATEWAY_TLS: ORANGE,
}
SETUP_COLOURS = {
    **WAY_COLOURS,
    st.PLAIN: GREY,  # black would vanish on a dark page
    st.PROXY_TLS: GREEN,
    st.PROXY_SIDECARS: VERMILION,
    st.PROXY_MTLS: PURPLE,
}
SPARE_COLOURS = (ORANGE, PURPLE, VERMILION, GREEN, BLUE, SKY, YELLOW)
MARKERS = {
    st.PROXY_PLAIN: "o",
    st.PROXY_TLS: "^",
    st.PROXY_MESH: "s",
    st.PROXY_MTLS: "P",
    st.PROXY_SIDECARS: "X",
    st.CONTROL_1: "v",
    st.CONTROL_2: "<",
}
STYLE: dict[Any, Any] = {
    "font.size": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 10,
    "axes.titlelocation": "left",
    "hatch.linewidth": 1.2,
    "svg.fonttype": "none",
    "text.parse_math": False,
}


def applied(settings: dict[Any, Any]) -> AbstractContextManager[None]:
    """Draw with these settings on top of matplotlib's defaults, whatever the user's style is."""
    return mpl.style.context(["default", settings])


def setup_colour(variant: str) -> str:
    """The colour of the place where a variant terminates TLS, whichever proxy it uses."""
    kind, colon, _ = variant.partition(":")
    return SETUP_COLOURS.get(kind + colon, ORANGE)


def distinct_colours(variants: Iterable[str]) -> dict[str, str]:
    """Give each curve of a chart its variant's colour, or a spare one if that is taken."""
    colours: dict[str, str] = {}
    for variant in variants:
        taken = list(colours.values())
        # Of the least used colours, `min` picks the first, so the variant's own is preferred.
        colours[variant] = min((setup_colour(variant), *SPARE_COLOURS), key=taken.count)
    return colours


def marker(variant: str) -> str | None:
    """Return the matplotlib marker for a variant's data points, if it has one."""
    for prefix, shape in MARKERS.items():
        if variant.startswith(prefix):
            return shape
    return None


def svg(figure: Figure, name: str, described: str) -> str:
    """Render a figure as an SVG element that can be inlined with others in one page.

    The output is deterministic. `name` prefixes the ids and must be unique in the page. `described`
    is the label for screen readers.
    """
    file = io.StringIO()
    with mpl.rc_context({**STYLE, "svg.hashsalt": name}):
        figure.savefig(file, format="svg", metadata={"Date": None})
    document = file.getvalue()
    element = document[document.index("<svg") :]
    element = re.sub(r"<metadata>.*?</metadata>", "", element, flags=re.DOTALL)
    element = re.sub(r'(\bid="|href="#|url\(#)', rf"\g<1>{name}-", element)
    return element.replace("<svg ", f'<svg role="img" aria-label="{html.escape(described)}" ', 1)
