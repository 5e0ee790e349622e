"""Attacks on cluster membership: random datagrams, a flood of forgeries, and frozen members."""

from __future__ import annotations

import random
import signal
import socket
import time
from collections.abc import Callable
from typing import Any

from tests.stress.abuse.cases import Case
from tests.stress.abuse.member import CLUSTER
from tests.stress.abuse.spoofing import Spoofer, dropped_by_kernel
from tests.stress.abuse.stage import Child, cpu_s
from ztransport import gossip

HOST = "127.0.0.1"
LENGTHS_MAX = 65_507
FLOOD_S = 30.0
FREEZE_S = 10.0
SEEN_S_MAX = 60.0
POLL_S = 0.1
FORGERIES = 4_096
DATAGRAM_BYTES = 1_200
# The most rounds of datagrams sent to overflow a member's socket: enough for a receive buffer of
# 300 MiB.
OVERFLOW_ROUNDS_MAX = 64
# The CPU time that dropping a datagram may cost, including the kernel's receive path.
DROP_US_MAX = 10.0
# Long datagrams come more slowly than the member drops them, so each also costs it a wake-up.
WAKE_AND_DROP_US_MAX = 25.0
HEADER_BYTES = 18


class Members:
    """A cluster of three member processes, and the attacker's UDP socket."""

    def __init__(self, case: Case) -> None:
        self.attacker = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.attacker.bind((HOST, 0))
        seed = f"{HOST}:{self.attacker.getsockname()[1]}"
        self.children = [case.stage.member("a", [seed])]
        # The attacker poses as the first member's seed to receive its gossip HELLO. The member's id
        # in that datagram is not encrypted, so any eavesdropper could learn it too.
        self.sid = int.from_bytes(self.attacker.recv(2_048)[4:12], "little")
        for name in ("b", "c"):
            self.children.append(case.stage.member(name, [self.children[0].address]))
        wait(lambda: all(len(status(child)["members"]) == 3 for child in self.children))

    def target(self, index: int) -> tuple[str, int]:
        """Return the UDP address of a member."""
        host, _, port = self.children[index].address.rpartition(":")
        return host, int(port)

    def replies(self) -> int:
        """Count the datagrams sent to the attacker, except the first member's join attempts."""
        self.attacker.setblocking(False)
        count = 0
        while True:
            try:
                kind = self.attacker.recv(2_048)[1] & 0x0F
            except BlockingIOError:
                return count
            count += kind != 1


def status(child: Child) -> dict[str, Any]:
    """Return a member's current view of the cluster and its counters."""
    reported: dict[str, Any] = child.ask("status")
    return reported


def wait(condition: Callable[[], bool]) -> float:
    """Poll for up to a minute until the condition holds, and return the seconds that it took."""
    begin = time.monotonic()
    while not condition():
        if time.monotonic() - begin > SEEN_S_MAX:
            raise TimeoutError(f"not within {SEEN_S_MAX:.0f} s")
        time.sleep(POLL_S)
    return time.monotonic() - begin


def removed(child: Child) -> dict[str, int]:
    """Return the `failed` and `left` events that a member has seen, with their counts."""
    seen: dict[str, int] = status(child)["seen"]
    return {what: n for what, n in seen.items() if what.startswith(("failed", "left"))}


def random_datagrams(case: Case) -> None:
    """Random datagrams of every UDP length are dropped cheaply, and get no reply.

    No live member is declared dead because of them.
    """
    members, rng = Members(case), random.Random(case.seed)
    victim, before = members.children[1], status(members.children[1])
    noise, cpu = rng.randbytes(LENGTHS_MAX + FORGERIES), cpu_s(victim)
    for length in range(LENGTHS_MAX + 1):
        start = rng.randrange(FORGERIES)
        members.attacker.sendto(noise[start : start + length], members.target(1))
    spent, after = cpu_s(victim) - cpu, status(victim)
    count = sum(after["dropped"].values()) - sum(before["dropped"].values())
    case.checks.note(f"{count:,} of {LENGTHS_MAX + 1:,} reached the socket and were dropped")
    cost = 1e6 * spent / max(count, 1)
    case.checks.at_most("per dropped datagram", cost, WAKE_AND_DROP_US_MAX, "µs CPU")
    _check_unharmed(case, members)


def forged_datagrams(case: Case) -> None:
    """A flood of well-formed datagrams under the wrong key gets no reply and removes no member.

    Most claim a member's id. With CAP_NET_RAW, half also spoof another member's source address.
    """
    members, rng = Members(case), random.Random(case.seed)
    victim, owner = members.children[1:]
    before, owned = status(victim), status(owner)
    made = [_forgery(members.sid, number, rng) for number in range(FORGERIES)]
    cpu = cpu_s(victim)
    sent = _flood(case, members, made)
    spent, after = cpu_s(victim) - cpu, status(victim)
    forged = after["dropped"].get("forged", 0) - before["dropped"].get("forged", 0)
    case.checks.note(f"{sent / FLOOD_S:,.0f} sent per s, {forged / FLOOD_S:,.0f} dropped")
    case.checks.check(f"{forged:,} forged in a member's name", forged > 0)
    cost = 1e6 * spent / max(forged, 1)
    case.checks.at_most("per dropped datagram", cost, DROP_US_MAX, "µs CPU")
    reflected = sum(status(owner)["dropped"].values()) - sum(owned["dropped"].values())
    case.checks.exactly("datagrams reflected to the spoofed member", reflected, 0)
    _check_unharmed(case, members)


def _flood(case: Case, members: Members, made: list[bytes]) -> int:
    """Send the datagrams repeatedly for `FLOOD_S`, and return the number sent."""
    victim = members.target(1)
    sends: list[tuple[Callable[[bytes], object], list[bytes]]] = [
        (lambda datagram: members.attacker.sendto(datagram, victim), made)
    ]
    try:
        spoofer = Spoofer(members.target(2), victim)
        sends.append((spoofer.send, [spoofer.packet(datagram) for datagram in made]))
    except PermissionError:
        case.checks.note("no raw socket without CAP_NET_RAW: from the attacker's address alone")
    end, sent = time.monotonic() + FLOOD_S, 0
    while time.monotonic() < end:
        for send, packets in sends:
            for packet in packets:
                send(packet)
            sent += len(packets)
    return sent


def _forgery(sid: int, number: int, rng: random.Random) -> bytes:
    """Forge a datagram that declares the member with the id ``sid`` dead.

    Three in four of these datagrams claim to come from that member itself.
    """
    body = gossip.encode([gossip.Dead(sid, 1, sid), gossip.Left(rng.randrange(1, 2**64), 0)])
    return gossip.seal(
        body,
        key=rng.randbytes(32),
        cluster=CLUSTER,
        sender=sid if number % 4 else rng.randrange(1, 2**64),
        counter=2**40 + number,
        receiver=rng.randrange(2**64),
    )


def _check_unharmed(case: Case, members: Members) -> None:
    """Check that the attacker got no reply, and that no member has removed another as dead."""
    case.checks.exactly("replies", members.replies(), 0)
    for child in members.children:
        case.checks.check(f"{child.title} lost {removed(child) or 0}", not removed(child))
    wait(lambda: all(len(status(child)["members"]) == 3 for child in members.children))
    case.checks.note("3 members in every view")


def frozen_members(case: Case) -> None:
    """Freezing one member, then blocking another's event loop, gets no running member removed.

    Each lasts 10 s. The frozen member may be declared dead but must rejoin, although its socket
    buffer overflowed meanwhile. The blocked member must only report poor health.
    """
    members = Members(case)
    a, b, c = members.children
    b.send(signal.SIGSTOP)
    dropped = _overflow(members)
    case.checks.check(f"{dropped:,} datagrams to the stopped one were dropped", dropped > 0)
    time.sleep(FREEZE_S)
    b.send(signal.SIGCONT)
    back = wait(lambda: all(len(status(child)["members"]) == 3 for child in (a, b, c)))
    case.checks.at_most("all views complete again after SIGCONT", back, FREEZE_S, "s")
    for child in (a, c):
        others = {what: n for what, n in removed(child).items() if what != "failed b"}
        case.checks.check(f"{child.title} also lost {others or 0}", not others)
    case.checks.check(f"the stopped one lost {removed(b) or 0}", not removed(b))
    case.checks.note(f"it refuted {status(b)['refutations']} times")
    lost = [dict(removed(child)) for child in (a, b)]
    stalled = c.ask({"stall": FREEZE_S})
    case.checks.check(f"health after a stalled loop {stalled['health']}", stalled["health"] > 0)
    case.checks.check("nobody lost the stalled one", [removed(a), removed(b)] == lost)
    case.checks.check(f"it lost {removed(c) or 0}", "failed a" not in removed(c))


def _overflow(members: Members) -> int:
    """Overflow the second member's receive buffer; return how many datagrams the kernel dropped."""
    port, noise = members.target(1)[1], bytes(DATAGRAM_BYTES)
    for _ in range(OVERFLOW_ROUNDS_MAX):
        for _ in range(FORGERIES):
            members.attacker.sendto(noise, members.target(1))
        if dropped := dropped_by_kernel(port):
            return dropped
    return 0
