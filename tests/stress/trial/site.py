"""Nine hosts, as network namespaces on a bridge without a route out, and their processes."""

import datetime
import os
import shlex
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

from tests.support.mount import Mount
from tests.support.tree import ROOT
from ztransport import certs
from ztransport_bench.host.processes import Program

BROKERS = ("b0", "b1", "b2")
HOSTS = dict.fromkeys(BROKERS, ("broker", "topic-broker")) | {"gw": ("gateway", "topic-gateway")}
HOSTS |= {"g2": ("topic-gateway",), "a": ("auditor",)}
HOSTS |= dict.fromkeys(("w0", "w1"), ("worker", "subscriber")) | {"c": ("client",)}
"""The processes of each host. Port 9000 has the tutorial, and port 9100 the commands."""


class Site(ExitStack):
    """The deployment. Leaving its block ends the processes and removes the namespaces."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.running, self.broker_ends, self.bad_exits = folder, {}, [], []
        self._spare = (f"10.77.0.{number}" for number in range(1, 250))
        self.addresses = {host: next(self._spare) for host in HOSTS}
        self._prefix, self._authority = f"trial{os.getpid()}-", certs.create_authority("trial")
        self._mounts = {host: Mount(folder / host) for host in HOSTS}

    def build(self):
        for name in ("hub", *HOSTS):
            subprocess.run(["ip", "netns", "add", self._prefix + name], check=True)
            self.callback(subprocess.run, ["ip", "netns", "delete", self._prefix + name])
        self.callback(lambda: [self.stop(host, signal.SIGKILL) for host in list(self.running)])
        self.run("hub", "ip link add br0 up type bridge")
        (pki := self.folder / "pki").mkdir()
        (pki / "ca.pem").write_bytes(self._authority.certificate_pem)
        for host, address in self.addresses.items():
            other_end = f"peer name eth0 netns {self._prefix}{host}"
            self.run("hub", f"ip link add v{host} up master br0 type veth {other_end}")
            self.run(host, "ip link set lo up; ip link set eth0 up")
            self.run(host, f"ip addr add {address}/24 dev eth0")
            self.renew(host)
            for part in ("chain", "key"):
                (pki / f"{host}.{part}.pem").symlink_to(f"../{host}/..data/node.{part}.pem")
        (self.folder / "cluster.key").write_bytes(os.urandom(32))
        (self.folder / "resolv.conf").write_text("nameserver 127.0.0.1\n")
        (self.folder / "hosts").touch()
        self._publish_names()

    def _shell(self, host, command):
        return ["ip", "netns", "exec", self._prefix + host, "sh", "-ec", command]

    def run(self, host, command, text=None):
        words = self._shell(host, command)
        return subprocess.run(words, input=text, text=True, check=True, capture_output=True).stdout

    def renew(self, host, seconds=30 * 86_400):
        end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=seconds)
        leaf = self._authority.issue([f"{host}.zt.test", self.addresses[host]], not_after=end)
        self._mounts[host].put(leaf, self._authority.certificate_pem)

    def _publish_names(self):
        rows = "".join(f"{address} {host}.zt.test\n" for host, address in self.addresses.items())
        with (self.folder / "hosts").open("r+") as file:  # in place, because it is mounted
            file.write(rows.ljust(600) + "\n")

    def readdress(self, host):
        address = self.addresses[host] = next(self._spare)
        self.run(host, f"ip addr flush dev eth0; ip addr add {address}/24 dev eth0")
        self.renew(host)
        self._publish_names()

    def _command(self, role, host):
        if not role.startswith("topic-"):
            return f"tests.stress.trial.programs {role} {host} {self.addresses[host]}"
        own = [f"--data-dir {host}.ztransport"]
        if role == "topic-gateway":
            own = [f"--broker {one}.zt.test:9100" for one in BROKERS]
        return (
            f"ztransport {role.removeprefix('topic-')} --listen 0.0.0.0:9100 --cluster jobs"
            f" --partitions 3 --node-id {role}-{host} --client-auth required --trust pki/ca.pem"
            f" --certificate-chain pki/{host}.chain.pem --private-key pki/{host}.key.pem "
        ) + " ".join(own)

    def start(self, host):
        # `ip netns exec` gives each process its own mounts, so only it sees these files.
        mounts = "".join(f"mount --bind {name} /etc/{name}; " for name in ("hosts", "resolv.conf"))
        variables = {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"}
        self.running[host] = []
        for role in HOSTS[host]:
            name = f"{role}-{host}"
            python = shlex.quote(sys.executable)
            line = f"exec {python} -m {self._command(role, host)} >>{name}.out"
            words = self._shell(host, f"cd {self.folder}; {mounts}{line}")
            log = self.folder / f"{name}.log"
            self.running[host].append(Program(name, words, log, variables=variables))

    def send(self, host, number):
        for program in self.running[host]:
            if program.ended is None:
                os.kill(program.pid, number)

    def stop(self, host, number=signal.SIGTERM):
        self.bad_exits += [f"{one.title} {one.ended}" for one in self.running[host] if one.ended]
        self.send(host, number)
        for program in self.running.pop(host):
            if program.wait(40) != 0 and number == signal.SIGTERM:
                self.bad_exits.append(f"{program.title} {program.ended}: {program.last_words()}")
            program.close()
        if host in BROKERS:
            self.broker_ends.append((time.time(), number == signal.SIGKILL))

    def filter(self, rules, seconds):
        """Apply a rule on each host for a while. Filtering on arrival tells senders nothing."""
        for host, rule in rules.items():
            chain = f"chain i {{\ntype filter hook input priority 0;\n{rule}\n}}"
            self.run(host, "nft -f -", f"table ip t {{\n{chain}\n}}\n")
        time.sleep(seconds)
        for host in rules:
            self.run(host, "nft flush ruleset")
