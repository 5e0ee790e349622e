"""Store the notebook with its outputs for the published record: `python -m scripts.store_notebook`.

A visitor then sees a result without running anything. Your own runs do not affect the outputs.
"""

from __future__ import annotations

import base64
import hashlib
import io
import shutil
import tempfile
from pathlib import Path

import nbformat
import numpy as np
from matplotlib.figure import Figure
from nbclient import NotebookClient
from PIL import Image

import ztransport_bench

ROOT = Path(__file__).resolve().parent.parent
NOTEBOOK = ROOT / "notebooks/tls_or_proxy.ipynb"
CHART_DIGESTS = "chart_digests"
"""The key of the notebook's metadata from which a test learns what the stored pictures show."""
PICTURE_COLOURS = 128


def published_record() -> Path:
    """Return the newest published default run."""
    return max(ROOT.glob("bench/records/brief-*"))


def executed(record: Path) -> nbformat.NotebookNode:
    """Run the notebook in a folder that has no other run than `record`."""
    notebook: nbformat.NotebookNode = nbformat.read(NOTEBOOK, 4)  # type: ignore[no-untyped-call]
    language = notebook.metadata.language_info
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(record, Path(folder, "bench/records", record.name))
        notebooks = Path(folder, "notebooks")
        notebooks.mkdir()
        NotebookClient(notebook, timeout=300, record_timing=False).execute(cwd=str(notebooks))

    # Python's version and the libraries' warnings describe this machine, and not the record.
    notebook.metadata.language_info = language
    for cell in notebook.cells:
        if cell.cell_type == "code":
            cell.outputs = [output for output in cell.outputs if output.get("name") != "stderr"]
    charts = ztransport_bench.charts(ztransport_bench.load(record))
    notebook.metadata[CHART_DIGESTS] = {name: digest(figure) for name, figure in charts.items()}
    return notebook


def digest(figure: Figure) -> str:
    """Hash a chart's labels, bars and lines. Ticks and pixels depend on versions and fonts."""
    labels = [text.get_text() for legend in figure.legends for text in legend.get_texts()]
    numbers: list[float] = []
    for panel in figure.axes:
        labels += [panel.get_title("left"), panel.get_xlabel(), panel.get_ylabel()]
        labels += [text.get_text() for text in panel.texts]
        numbers += [bar.get_width() for bars in panel.containers for bar in bars]
        for line in panel.lines:
            numbers += np.ravel(line.get_xydata()).tolist()
    # Processors may differ in a number's last digits.
    content = [*labels, *(f"{number:.4g}" for number in numbers)]
    return hashlib.sha256("\n".join(content).encode()).hexdigest()[:16]


def with_palette(png_base64: str) -> str:
    """Shrink a picture by reducing its colours. It stays transparent."""
    picture = Image.open(io.BytesIO(base64.b64decode(png_base64)))
    file = io.BytesIO()
    picture.quantize(PICTURE_COLOURS).save(file, format="png", optimize=True)
    return base64.b64encode(file.getvalue()).decode()


def main() -> None:
    """Run the notebook, and overwrite it with the result."""
    record = published_record()
    notebook = executed(record)
    for cell in notebook.cells:
        for output in cell.get("outputs", []):
            if "image/png" in output.get("data", {}):
                output.data["image/png"] = with_palette(output.data["image/png"])
    nbformat.write(notebook, NOTEBOOK)  # type: ignore[no-untyped-call]
    print(f"{NOTEBOOK.relative_to(ROOT)} now shows {record.relative_to(ROOT)}.")


if __name__ == "__main__":
    main()
