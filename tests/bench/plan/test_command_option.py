"""What `--command`, the HTTP load and the new targets plan, and the mistakes that they refuse."""

import shlex
from pathlib import Path

import pytest

import ztransport_bench
from ztransport_bench import pytest_plugin
from ztransport_bench.cli.commands import _recorded_command
from ztransport_bench.host.errors import BenchError
from ztransport_bench.job import Job
from ztransport_bench.plan import command_option
from ztransport_bench.plan.config_file import read
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.run import manifest

COMMANDS = ["serve --secret hunter2 {host} {port}", "... {cert} {key}", "... {ca}"]
HTTP = {"command": COMMANDS, "method": "GET /items"}
CLIENT = {"client": "load:client", "method": None}
TARGET = {"command": None, "rate": 200}


def plan(**given):
    return profile_of(Settings().changed(HTTP | given))


def variants_of(profile):
    return {name.partition(":")[0] for name in profile.resolved({}).variants}


def test_a_command_continues_the_one_before_and_its_values_are_quoted():
    server = plan().custom.handler
    values = {"host": "::1", "port": 7, "cert": "a b", "key": "$HOME", "ca": "c;d"}
    words = shlex.split(command_option.filled(server, "mtls", values))
    assert words == ["serve", "--secret", "hunter2", "::1", "7", "a b", "$HOME", "c;d"]


def test_braces_that_are_no_placeholders_reach_the_server():
    own = "'{time} {{message}} %({referer}i)s {upstream_hostport}' '{host''}'"
    server = plan(command=f"serve {{port}} {own}").custom.handler
    assert command_option.filled(server, "plain", {"port": 7}) == f"serve 7 {own}"


@pytest.mark.parametrize(
    ("typed", "sent"),
    [
        ("get /items", "GET /items"),
        (" GET  /items HTTP/1.1 ", "GET /items"),
        ("/", "GET /"),
        ("/index.html", "GET /index.html"),
        ("/api/v1.0/items", "GET /api/v1.0/items"),
        ("/index.php/Main_Page", "GET /index.php/Main_Page"),
        ("/search?q=café noir&a=%2F[1]+b", "GET /search?q=caf%C3%A9%20noir&a=%2F[1]+b"),
        ("GET /a\r\nHost: b", "GET /a%0D%0AHost:%20b"),
    ],
)
@pytest.mark.parametrize("given", [{}, TARGET | {"target": "a=http://localhost"}])
def test_a_request_is_read_as_people_type_it(typed, sent, given):
    work = plan(method=typed, **given).custom
    assert (work.protocol, work.pattern, work.method) == ("http", "request", sent)


@pytest.mark.parametrize(
    "given", [{"method": "/shop.Orders/Place"}, {"method": "/Orders/Place", "pattern": "grpc"}]
)
def test_a_grpc_method_may_begin_with_a_slash(given):
    assert plan(**given).custom.protocol == "grpc"


def test_a_header_is_split_at_its_first_colon_or_equals_sign():
    typed = ["Accept: text/html;q=0.9", "referer=http://a", "Authorization:Basic YQ=="]
    sent = {"Accept": "text/html;q=0.9", "referer": "http://a", "Authorization": "Basic YQ=="}
    assert dict(plan(metadata=typed).custom.metadata) == sent
    assert plan(method="orders", metadata="a:b=c").custom.metadata == (("a:b", "c"),)


def test_the_shells_own_braces_are_left_alone():
    server = plan(command="serve ${home} ${PORT:-{port}} '{\"a\": 1}'").custom.handler
    filled = command_option.filled(server, "plain", {"port": 7})
    assert filled == "serve ${home} ${PORT:-7} '{\"a\": 1}'"


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("uvicorn web:app --port {port}", "uvicorn"),
        ("/opt/bin/python3.13 -u -m uvicorn web:app --port {port}", "uvicorn"),
        ("TOKEN='a b' PORT={port} exec node --inspect=0 src/app.js", "app.js"),
        ("cd old && uv run --project x python echo.py {port} 2>&1 | tee log", "echo.py"),
        ("initdb {dir} && runuser -u db -- postgres -p {port}", "postgres"),
        ("java -Xmx1g -jar shop.jar {port} --password 'a;b'", "shop.jar"),
        ("java -cp bin/shop.jar:lib/log.jar shop.Main {port}", "your server"),
        ("npx github:me/shop {port}", "shop"),
        ("echo {port} > {dir}/conf\nmosquitto -c {dir}/conf &", "mosquitto"),
        ("python -c 'serve(\"hunter2\")' {port}", "your server"),
        ("serve {port} 'hunter2", "your server"),
    ],
)
def test_a_server_is_named_after_its_program(command, name):
    assert plan(command=command).custom.handler.name == name


@pytest.mark.parametrize("duration", [None, "40s"])
@pytest.mark.parametrize("count", [1, 2, 3])
def test_exactly_the_variants_with_a_command_are_planned(count, duration):
    job = Job(Settings().changed(HTTP | {"command": COMMANDS[:count], "duration": duration}), "")
    for profile in job._shorter_plans() if duration else [job.profile]:
        measured = variants_of(profile)
        assert measured & {"plain", "tls", "mtls"} == {*["plain", "tls", "mtls"][:count]}
        assert "proxy-tls" in measured


@pytest.mark.parametrize(
    ("given", "protocol", "size", "in_flight"),
    [
        ({}, "http", 0, 64),
        ({"method": "POST /a?b=c", "connections": 5}, "http", 128, 5),
        ({"method": "DELETE /a", "payload": b"abc", "in_flight": 2}, "http", 3, 2),
        ({"pattern": "connect"}, "http", 0, 16),
        ({"method": "shop.Orders/Place"}, "grpc", 0, 64),
        (CLIENT, "tcp", 128, 16),
        (TARGET | {"target": "a=https://localhost"}, "http", 0, 64),
        (
            TARGET | CLIENT | {"target": ["a=tls://localhost:1", "b=http://localhost"]},
            "tcp",
            128,
            16,
        ),
        (CLIENT | {"command": None}, "zt/1", 128, 16),
    ],
)
def test_the_load_follows_from_the_method_or_the_client(given, protocol, size, in_flight):
    work = plan(**given).custom
    assert (work.protocol, work.payload_bytes, work.in_flight) == (protocol, size, in_flight)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"command": "serve hunter2"}, "first --command, for plaintext, lacks {port}"),
        ({"command": [COMMANDS[0], "... {certfile} {key}"]}, "for TLS, lacks {cert}"),
        ({"command": "serve {port} {cert} {key}"}, "give a command without TLS before it"),
        ({"command": "... {port}"}, "nothing for ... to continue"),
        ({"command": [COMMANDS[0], "{cert} {key}"]}, "lacks {port}: begin it with ..."),
        ({"command": [COMMANDS[0], "... {cert}"]}, "second --command, for TLS, lacks {key}"),
        ({"command": [*COMMANDS[:2], "... -v"]}, "third --command, for mutual TLS, lacks {ca}"),
        ({"command": [*COMMANDS, "..."]}, "at most three times"),
        ({"command": [["serve", "hunter2"]]}, "give a line of text"),
        ({"command": COMMANDS[0], "variant": "tls"}, "--variant tls needs the second --command"),
        ({"method": None}, "--command needs a load"),
        ({"method": "GET items?key=hunter2"}, "for HTTP, write --method 'GET /path'"),
        ({"method": "http://localhost/items?key=hunter2"}, "without a host"),
        ({"method": "/orders", "size": 3}, "needs its verb"),
        ({"metadata": "Ac cept: hunter2"}, "write a header as 'Name: value'"),
        ({"metadata": "content-length=3"}, "leave content-length"),
        ({"metadata": {"a": "hunter2\r\nb: c"}}, "in one line"),
        ({"connections": 2, "in_flight": 4}, "one request on each connection"),
        ({"servicer": "a:b"}, "leave out --servicer"),
        ({"hosts": "a,b"}, "needs the files of this machine"),
        ({"pattern": "cluster"}, "with --command, choose among request, connect, grpc"),
        ({"pattern": "grpc"}, "--method is an HTTP request"),
        ({"before": "HEAD"}, "--before is the command of the earlier server"),
        ({"target": "a=http://localhost", "rate": 200}, "not with --target"),
        (TARGET | {"target": "a=https://localhost", "method": "a.B/C"}, "for gRPC, write grpcs://"),
        (TARGET | {"target": "a=grpc://localhost:1"}, "write http:// or https://"),
        (TARGET | {"target": "a=tcp://localhost:1"}, "give your own --client"),
        (TARGET | {"target": "a=tcp://localhost:1?ca=x"}, "write tls://"),
        (TARGET | CLIENT | {"target": ["a=tcp://a:1", "b=grpc://a:1"]}, "in separate runs"),
    ],
)
def test_a_mistake_is_refused_before_anything_starts_and_quotes_no_command(given, message):
    with pytest.raises(BenchError) as refusal:
        plan(**given)
    assert message in str(refusal.value)
    assert "hunter2" not in str(refusal.value)


def test_before_replaces_the_first_command_and_keeps_the_continuations():
    profile = plan(before="serve --old {port}", command=[*COMMANDS[:2], "x {port}{cert}{key}{ca}"])
    assert profile.before.name == "the other serve"
    assert profile.before.handler.commands[-1] == "serve --old {port} {cert} {key}"
    assert profile.variants == ("tls",)
    assert plan(before="old {port}", command=COMMANDS[0]).variants == ("plain",)


def test_the_commands_of_a_toml_file_run_in_its_folder(tmp_path):
    file = tmp_path / "run.toml"
    file.write_text(f"command = {COMMANDS}\nmethod = 'GET /'\nbefore = 'old web:app {{port}}'")
    settings = read(file)
    work = profile_of(settings).custom
    assert work.handler.paths == work.before.handler.paths == (str(tmp_path),)
    assert work.before.handler.commands[0] == "old web:app {port}"
    overridden = profile_of(settings.changed({"command": COMMANDS}))
    assert overridden.custom.handler.paths == (str(Path.cwd()),)


def test_no_record_or_repr_has_a_command():
    given = HTTP | {"before": COMMANDS[0]}
    words = ["--command", COMMANDS[0], "--command=... hunter2", f"--before={COMMANDS[0]}"]
    profile = plan(**given)
    texts = [Settings(**given), profile, manifest.described(profile.custom)]
    texts += [ztransport_bench._format_setting(*setting) for setting in given.items()]
    assert "hunter2" not in repr(texts)
    assert _recorded_command(words) == "ztransport --command ... --command=... --before=..."


@pytest.mark.parametrize(
    "given", [{}, {"method": "/a.html"}, CLIENT, {"command": COMMANDS[0], "before": "old {port}"}]
)
def test_a_skipped_marker_has_the_tests_of_a_measured_one(given):
    reduced = pytest_plugin._without_files(HTTP | given)
    assert variants_of(profile_of(Settings().changed(reduced))) == variants_of(plan(**given))
