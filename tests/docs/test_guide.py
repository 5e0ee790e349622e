"""Every program in README.md and the guide runs and prints what is shown there.

A fenced block with a file name in its info string is written to that file. A ``console`` block is a
terminal session: each command follows ``$``, and its expected output follows the command. If the
block has a name, its last command keeps running. A later block with that name shows its further
output, or stops it with ``^C`` or ``^\\``. The examples that a page links to are among its
files. A Python block without a name is a fragment, which test_fragments.py checks.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import reduce
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support import tools, tree
from tests.support.pages import BLOCK
from tests.support.threads import IS_FREE_THREADED

ROOT = Path(__file__).parents[2]
REFERENCE = ("cli", "edge", "settings", "tls", "zeebe")
# The benchmark's pages are left out, because their commands measure for minutes. tests/bench runs
# those commands with short durations.
PAGES = [
    ROOT / "README.md",
    *sorted({*ROOT.glob("docs/guide/*.md")} - {*ROOT.glob("docs/guide/benchmark*.md")}),
    *(ROOT / f"docs/reference/{name}.md" for name in REFERENCE),
]
INDEX = ROOT / "examples/README.md"
EXAMPLE = ROOT / "examples/work_queue.py"
PAGE_SECONDS_MAX = 120
COMMAND = re.compile(r"^(\^[C\\]|\$ (?:.*\\\n)*.*)\n", re.MULTILINE)
KEYS = {"^C": signal.SIGINT, "^\\": signal.SIGQUIT}


class Block(NamedTuple):
    """A fenced block of a page."""

    kind: str
    name: str
    text: str


def blocks(page: Path, address: str) -> list[Block]:
    """Return a page's code blocks, with `address` for 127.0.0.1 so that pages run in parallel."""
    text = page.read_text(encoding="utf-8").replace("127.0.0.1", address)
    return [Block(*found) for found in BLOCK.findall(text)]


def pattern(line: str) -> str:
    """Turn a line of expected output into a regex. ``...`` matches any text, or alone any lines."""
    return "(?:.*\n)*" if line == "...\n" else ".*".join(map(re.escape, line.split("...")))


class Program:
    """A process started by a ``console`` block, with its actual and expected output."""

    def __init__(self, command: str, folder: Path) -> None:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        variables = {"PATH": path, "PYTHONUNBUFFERED": "1", "NO_COLOR": "1"}
        variables["SENTRY_DSN"] = ""  # A developer's own Sentry must get nothing.
        variables["XDG_RUNTIME_DIR"] = str(folder)  # gunicorn puts its control socket there.
        self.process = subprocess.Popen(
            shlex.split(command.replace("\\\n", " ")),
            cwd=folder,
            env={**os.environ, **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.command = command
        self.printed = ""
        self.shown = ""

    def has_printed_all(self) -> bool:
        """Whether the process has printed exactly the output that the page shows so far."""
        lines = self.shown.splitlines(keepends=True)
        return re.fullmatch("".join(map(pattern, lines)), self.printed) is not None

    def read(self, shown: str, *, to_end: bool) -> None:
        """Read output until it matches `shown`, or with `to_end` until the process exits."""
        self.shown += shown
        assert self.process.stdout is not None
        while to_end or not self.has_printed_all():
            if not (line := self.process.stdout.readline()):
                self.end()
                break
            # A handler that a busy machine preempts is reported as slow.
            if "held up the event loop" not in line:
                self.printed += line
        self.check()

    def check(self) -> None:
        """Assert that the output matches the page."""
        assert self.has_printed_all(), (
            f"$ {self.command}\n{self.printed}\n--- the page shows:\n{self.shown}"
        )

    def end(self) -> None:
        """Kill the process and close its pipe."""
        self.process.kill()
        self.process.wait()
        assert self.process.stdout is not None
        self.process.stdout.close()


@contextmanager
def terminals() -> Iterator[dict[str, Program]]:
    """Yield the running programs by terminal name; kill them on exit or after the time limit."""
    running: dict[str, Program] = {}

    def end() -> None:
        for program in list(running.values()):
            program.process.kill()

    timer = threading.Timer(PAGE_SECONDS_MAX, end)
    timer.start()
    try:
        yield running
        for program in running.values():
            program.check()
    finally:
        timer.cancel()
        for program in running.values():
            program.end()


def run_terminal(block: Block, folder: Path, running: dict[str, Program]) -> None:
    """Run the commands of one ``console`` block, and compare their output with the page."""
    more, *steps = COMMAND.split(block.text)
    if more:
        running[block.name].read(more, to_end=False)
    for number in range(0, len(steps), 2):
        command, shown = steps[number : number + 2]
        if command in KEYS:
            running[block.name].process.send_signal(KEYS[command])
        else:
            running[block.name] = Program(command.removeprefix("$ "), folder)
        stays_running = bool(block.name) and command not in KEYS and number == len(steps) - 2
        running[block.name].read(shown, to_end=not stays_running)


def linked_examples(page: Path) -> list[Path]:
    links = re.findall(r"\]\(\.\./\.\./(examples/\S+\.py)\)", page.read_text(encoding="utf-8"))
    return [ROOT / link for link in links]


def address_of(page: Path) -> str:
    """Return a loopback address for this process and page, at which its fixed ports are free."""
    number, host = os.getpid(), [*PAGES, INDEX].index(page) + 1
    return f"127.{number // 250 % 250 + 1}.{number % 250 + 1}.{host}"


def run_page(page: Path, folder: Path, *replacements: Path) -> None:
    """Run a page's programs. ``replacements`` stand in for its files of the same names."""
    address = address_of(page)
    replaced = {file.name: file.read_text().replace("127.0.0.1", address) for file in replacements}
    for example in linked_examples(page):
        (folder / example.name).write_text(example.read_text().replace("127.0.0.1", address))
    with terminals() as running:
        for block in blocks(page, address):
            if IS_FREE_THREADED and block.name == "green.conf.py":
                break  # gevent has no wheel for this Python.
            if block.kind == "console":
                run_terminal(block, folder, running)
            elif block.name:
                text = replaced.get(block.name, block.text)
                (folder / block.name).write_text(text, encoding="utf-8")


def test_the_readmes_example_prints_the_output_it_shows(tmp_path: Path) -> None:
    run_page(PAGES[0], tmp_path)


@pytest.mark.slow
def test_the_readmes_example_works_under_asyncio_too(tmp_path):
    changes = {
        "import trio": "import asyncio",
        "trio.run(main)": "asyncio.run(main())",
        "await trio.sleep_forever()": "await asyncio.Event().wait()",
    }
    files = []
    for _, name, text in blocks(PAGES[0], "127.0.0.1"):
        if name.endswith(".py"):
            files.append(tmp_path / name)
            files[-1].write_text(
                reduce(lambda own, pair: own.replace(*pair), changes.items(), text)
            )
    run_page(PAGES[0], tmp_path, *files)


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES[1:], ids=lambda page: page.stem)
def test_the_programs_of_a_page_print_the_output_it_shows(page: Path, tmp_path: Path) -> None:
    run_page(page, tmp_path)


@pytest.mark.slow
def test_the_page_on_topics_prints_the_same_when_it_is_typed_again(tmp_path):
    for _ in range(2):
        run_page(ROOT / "docs/guide/gateway.md", tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["first-program", "restarts"])
def test_a_server_of_the_tutorial_exits_cleanly_on_sigterm(name, tmp_path):
    page = ROOT / f"docs/guide/{name}.md"
    with terminals() as running:
        for block in blocks(page, address_of(page)):
            if block.kind != "console":
                (tmp_path / (block.name or "fragment")).write_text(block.text)
                continue
            run_terminal(block, tmp_path, running)
            if block.name:
                server = running[block.name].process
                break
        server.terminate()
        assert server.wait() == 0


def test_the_work_queue_example_is_short() -> None:
    assert len(EXAMPLE.read_text().splitlines()) < 270


def test_the_hello_example_is_the_readmes() -> None:
    shown = {name: text for kind, name, text in blocks(PAGES[0], "127.0.0.1") if kind == "python"}
    assert shown == {file.name: file.read_text() for file in ROOT.glob("examples/hello/*.py")}


def test_the_index_lists_every_example() -> None:
    names = {name.split("/")[1] for name in tree.tracked() if name.startswith("examples/")}
    assert {name for name in names if f"]({name})" not in INDEX.read_text()} == {INDEX.name}


def run_index(folder: Path, chosen: list[Block]) -> None:
    """Run blocks of the examples' index in a copy of their folder."""
    for name in tree.tracked():
        if name.startswith("examples/"):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(tree.text_of(name).replace("127.0.0.1", address_of(INDEX)))
    with terminals() as running:
        for block in chosen:
            run_terminal(block, folder / "examples", running)


@pytest.mark.slow
def test_the_examples_print_what_their_index_shows(tmp_path: Path) -> None:
    *found, _edge, _worker = blocks(INDEX, address_of(INDEX))
    run_index(tmp_path, [block for block in found if block.kind == "console"])


@pytest.mark.slow
@pytest.mark.tools
def test_the_zeebe_worker_of_the_examples_runs_its_job(tmp_path: Path) -> None:
    keys, *_, broker, edge, worker = blocks(INDEX, address_of(INDEX))
    python = shlex.quote(str(tools.built("pyzeebe") / ".venv/bin/python"))
    worker = worker._replace(text=worker.text.replace("python", python))
    run_index(tmp_path, [keys, broker, edge, worker])


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_every_program_of_a_page_is_run_or_imported(page: Path) -> None:
    found = blocks(page, "127.0.0.1")
    text = "".join(block.text for block in found)
    for block in found:
        if block.kind == "python" and block.name:
            stem = block.name.removesuffix(".py")
            assert re.search(rf"\$ .*\b{stem}\b|^(from|import) {stem}\b", text, re.MULTILINE), stem
