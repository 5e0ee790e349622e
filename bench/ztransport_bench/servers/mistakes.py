"""Recognises common mistakes by the errors of the user's code, and words their remedies."""

from __future__ import annotations

import inspect
import re
import traceback
from collections.abc import Callable, Iterator
from typing import Any

REGISTRATIONS = ("handle", "add_generic_rpc_handlers", "add_registered_method_handlers")
"""The beginnings of the methods that register a handler on a node or on a gRPC server."""
NEEDS_OTHER_LOOP = {
    "trio": r"\basyncio\b|event loop|inside a task|used with future|support.*trio|trio.*support",
    "asyncio": (
        r"\btrio\b|'RunContext'|async context|got bad yield|a running event loop|loop is.* running"
    ),
}
"""For each event loop, what it or a library raises for code that was written for the other."""
UNIQUE_KEY = re.compile(r"(?i)unique.?(constraint|violation|index)|duplicate.?(key|entry)")
"""How databases report a violated unique key."""
DUPLICATE = re.compile(rf"{UNIQUE_KEY.pattern}|duplicate|already.?exists")
VARY = (
    "If messages must differ, give --payload MODULE:FUNCTION, and make its ids with uuid.uuid4(): "
    "files are sent repeatedly, and a function gets the same numbers in every run."
)
VARY_CALLS = "If messages must differ, make their ids with uuid.uuid4(): call numbers repeat."
UNREADABLE = re.compile(
    r"(?i)decod(e|ing)|pars(e|ing)|unpickl|unpack|deserializ|validation|invalid literal"
)
"""How a library reports a message that it cannot read."""
RANDOM = "It got random bytes. To send it a real message, give {}."
REAL = {
    "": "--payload FILE",
    "--size": "--payload FILE in place of --size",
    "--sizes": "--sizes a file for each size, such as small.json,large.json",
}
"""For each option that sets the size of random messages, what sends real ones."""
SEPARATE = "Both sides of --before get the same messages: name their storage with BENCH_VARIANT."
IS_SERVICER = "it looks like a servicer: give it to --servicer, with --method"
IS_STREAM = (
    "{} is the subject of a stream, which only a --client can open: give that, or give --method a "
    "subject that it registers with node.handle"
)
NO_HANDLER = "the servicer registers no handler for {}; check --method"
HAS_OWN_STREAM = (
    "--servicer serves the stream {!r}, but this --pattern delivers from the ready-made broker's "
    "queue, and would never open it: give --client, with --pattern request or cluster"
)
IS_HANDLER = "--servicer names a handler, which reads a message: give it to --handler instead"
GUESSED_LOOP = " under {} (a guess; --loop sets the event loop)"
PUBLISHES_ON_TRIO = " under trio (publishing has no other --loop; asyncio needs another --pattern)"
TRACEBACK = "Traceback (most recent call last)"


def with_loop(failure: str, clause: str) -> str:
    """Add a clause on the event loop to a failure, whose cause stays first and last."""
    if clause and TRACEBACK not in failure:
        return f"{failure.rstrip()}\nIt ran{clause}."
    return failure.replace(TRACEBACK, TRACEBACK + clause, 1)


def with_payload(failure: str, option: str, *, is_random: bool) -> str:
    """Complete a failure's advice on messages. `option` is the `--size` or `--sizes` in force."""
    if VARY in failure and option:
        again = ", and run once for each size" if option == "--sizes" else ""
        return failure.replace(VARY, f"{VARY} Then leave out {option}{again}.")
    cause = failure.partition("\n")[0].partition(": ")[2]
    cannot_read_random_bytes = is_random and UNREADABLE.search(cause)
    if not cannot_read_random_bytes or VARY in failure:
        return failure
    # The event loop is not to blame, so remove the clause that `with_loop` has added.
    failure = re.sub(rf"(?<={re.escape(TRACEBACK)}) under [^\n]*(?=:\n)", "", failure)
    return f"{failure}\n{RANDOM.format(REAL[option])}"


def needs_other_loop(error: BaseException, loop: str) -> bool:
    """Whether an error, or one behind it, comes from running under the wrong event loop."""
    pattern = NEEDS_OTHER_LOOP.get(loop)
    if pattern is None:
        return False
    return re.search(pattern, "\n".join(_messages(error)), re.IGNORECASE) is not None


def is_duplicate(error: BaseException) -> bool:
    """Whether an error, or one behind it, says that something has been stored before."""
    return any(map(DUPLICATE.search, _messages(error)))


def is_registration(error: BaseException | None) -> bool:
    """Whether code tried to register a handler on something that lacks that method."""
    return isinstance(error, AttributeError) and (error.name or "").startswith(REGISTRATIONS)


def watch_streams(node: Any) -> Callable[[str], bool]:
    """Return a test of whether a subject has been registered for streams since this call."""
    patterns = list[str]()

    def watch(method: str, pattern_suffix: str) -> None:
        original = getattr(node, method)

        def register(subject: str, handler: object) -> None:
            original(subject, handler)
            patterns.append(re.escape(subject) + pattern_suffix)

        setattr(node, method, register)

    watch("_handle_stream", "")
    watch("_handle_stream_prefix", ".*")
    return lambda subject: any(re.fullmatch(pattern, subject) for pattern in patterns)


def is_set_up(result: object) -> bool:
    """Whether a call returned the generator of a servicer, bare or as a context manager."""
    generator = getattr(result, "gen", result)
    return inspect.isasyncgen(generator) or inspect.isgenerator(generator)


def with_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error, its causes, and the members of a group."""
    errors = [error]
    for current in errors:  # The list grows during the loop.
        behind = [current.__cause__, current.__context__]
        if isinstance(current, BaseExceptionGroup):
            behind += current.exceptions
        errors += [other for other in behind if other and other not in errors]
        yield current


def _messages(error: BaseException) -> Iterator[str]:
    for current in with_causes(error):
        # A bare `assert` has no text but its source line.
        text = str(current) or _last_source_line(current)
        yield f"{type(current).__name__}: {text}"


def _last_source_line(error: BaseException) -> str | None:
    frames = traceback.extract_tb(error.__traceback__)
    return frames[-1].line if frames else ""
