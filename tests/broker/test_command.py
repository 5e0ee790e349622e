"""`ztransport broker` takes its store and its subscribers from options, variables and files."""

import signal
import subprocess
from contextlib import closing

import pytest
import yaml

import ztransport as zt
from tests.support import roles
from tests.support.commands import ztransport
from tests.support.durability.site import Server
from tests.support.servers import PLAINTEXT, refused, running_server
from tests.support.tree import ROOT
from ztransport.cli import edge
from ztransport.cli._node import node_table
from ztransport.cli._server import SERVER
from ztransport.cli._settings import Settings
from ztransport.cli.broker import DECLARED, SUBSCRIBERS, default_directory
from ztransport.pubsub import publish, subscribe

__all__ = ["refused"]

PAIRS = (("orders", "billing"), ("orders", "a=b"), ("orders.eu", "search"))


@pytest.fixture
def config(tmp_path):
    def write(text):
        (path := tmp_path / "broker.toml").write_text(text)
        return "--config", str(path)

    return write


@pytest.mark.slow
@pytest.mark.parametrize("source", ["options", "variable", "list", "table"])
async def test_each_declared_subscriber_gets_what_another_has_read(source, config, monkeypatch):
    texts = ["=".join(pair) for pair in PAIRS]
    arguments = [word for text in texts for word in ("--subscriber", text)]
    if source == "variable":
        monkeypatch.setenv("ZTRANSPORT_SUBSCRIBER", ", ".join(texts))
        arguments = []
    elif source == "list":
        arguments = config(f"subscriber = {texts}")
    elif source == "table":
        arguments = config('[subscribers]\norders = ["billing", "a=b"]\n"orders.eu" = "search"')
    async with running_server("broker", *PLAINTEXT, *arguments) as (_, announced):
        async with roles.client(announced["address"]) as shop:
            for topic in ("orders", "orders.eu"):
                async with subscribe(shop, topic) as orders:
                    await publish(shop, topic, b"first")
                    await anext(orders)
                    orders.acknowledge()
                    await orders.unsubscribe()
                await publish(shop, topic, b"second")
        for topic, name in PAIRS:
            async with (
                roles.client(announced["address"], name) as peer,
                subscribe(peer, topic) as orders,
            ):
                assert (await anext(orders)).payload == b"first"


@pytest.mark.slow
async def test_the_kubernetes_guides_broker_keeps_orders_for_both_services(authority, tmp_path):
    stateful_set, _ = yaml.safe_load_all((ROOT / "docs/kubernetes/broker.yaml").read_text())
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    authority.write(tmp_path)
    authority.issue("127.0.0.1").write(tmp_path, "a")
    files = {"tls.crt": "a.chain.pem", "tls.key": "a.key.pem", "ca.crt": "ca.pem"}
    paths = {f"/tls/{mounted}": str(tmp_path / name) for mounted, name in files.items()}
    values = {**paths, "/data/store": tmp_path / "store"}
    values |= dict.fromkeys(["0.0.0.0:9000", "0.0.0.0:9600"], "127.0.0.1:0")
    options = (argument.split("=", 1) for argument in container["args"])
    arguments = [f"{option}={values.get(value, value)}" for option, value in options]
    chain, key, ca = paths.values()
    tls = zt.TLSConfig(certificate_chain_path=chain, private_key_path=key, trust=(ca,))
    async with running_server("broker", *arguments) as (_, announced):
        for name in ("billing", "shipping"):
            async with zt.open_node(None, cluster="shop", node_id=name, tls=tls) as node:
                peer = await node.connect(announced["address"])
                await publish(peer, "orders", name.encode())
                async with subscribe(peer, "orders") as orders:
                    assert (await anext(orders)).payload == b"billing"


@pytest.mark.slow
@pytest.mark.parametrize("source", ["options", "variable", "file"])
async def test_only_a_live_topic_waits_for_no_first_subscriber(source, config, monkeypatch):
    arguments = ["--live=prices.*", "--live=clock"]
    if source == "variable":
        monkeypatch.setenv("ZTRANSPORT_LIVE", "prices.*, clock")
        arguments = []
    elif source == "file":
        arguments = config('live = ["prices.*", "clock"]')
    async with (
        running_server("broker", *PLAINTEXT, *arguments) as (_, announced),
        roles.client(announced["address"]) as peer,
    ):
        for topic in "prices.tea", "clock", "orders":
            await publish(peer, topic, b"1")
        rows = await roles.listing(peer)
    assert [row["topic"] for row in rows if row["unread"]] == ["orders"]


def test_a_declaration_that_is_overridden_is_no_security_warning(monkeypatch, caplog):
    monkeypatch.setenv("ZTRANSPORT_SUBSCRIBERS", "a=b")
    assert Settings([DECLARED], {"subscriber": ["c=d"]})["subscriber"] == (("c", "d"),)
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        ("orders", "--subscriber: subscriber must be TOPIC=NODE_ID, such as orders=billing"),
        ("orders=", "must be TOPIC=NODE_ID"),
        ("=billing", "must be TOPIC=NODE_ID"),
        ("orders=billing,shipping", "repeat it for each subscriber"),
        ("orders=" + "n" * 256, "1 to 255 bytes"),
        ("[subscribers]\norders = []", "broker.toml: the subscribers of 'orders' must be a list"),
        ("[subscribers]\norders = [7]", "must be a list of node ids"),
        ('[subscribers]\norders.eu = ["billing"]', '"orders.eu" = ["billing"]'),
        ('[subscribers]\norders = [""]', "a subscriber of 'orders' must be"),
    ],
)
def test_a_bad_declaration_stops_the_start_with_its_cause(given, cause, refused, config):
    arguments = config(given) if given.startswith("[") else ("--subscriber", given)
    assert cause in refused("broker", *PLAINTEXT, *arguments)


@pytest.mark.parametrize("table", ["subscribers", "node_identities", "tls.role-identity"])
@pytest.mark.parametrize(
    "line",
    [
        'client_auth = "required"',
        'client-auth = "yes"',
        'TLS_CLIENT_AUTH = "required"',
        'allowed_identities = ["gate.example"]',
        'crl = "revoked.pem"',
    ],
)
def test_a_security_setting_below_a_table_of_names_is_refused(table, line, refused, config):
    error = refused("broker", *config(f'[{table}]\norders = "billing"\n{line}'))
    assert f"{line.split()[0]} has no effect" in error
    assert "move it above the first table" in error


@pytest.mark.parametrize("line", ['private_key_password = "hunter2"', 'group = "X25519"'])
def test_a_security_setting_is_no_required_claim(line, config, capsys):
    with pytest.raises(SystemExit):
        edge.main(config(f'[required_claim]\ngroups = "admins"\n{line}'))
    error = capsys.readouterr().err
    assert f"{line.split()[0]} has no effect" in error
    assert "hunter2" not in error


def declared(config, text, **options):
    table = [DECLARED, *SERVER, *node_table("broker")]
    return Settings(table, {"config": [config(text)[1]], **options})["subscriber"]


@pytest.mark.parametrize(
    ("text", "topic"),
    [
        ('[subscribers]\nprofile = ["billing"]', "profile"),
        ('[subscribers]\nmetrics = "billing"', "metrics"),
        ('subscribers = { client_auth = ["billing"] }', "client_auth"),
        ('subscribers.trust = ["billing"]', "trust"),
        ('subscriber = ["trust=billing"]', "trust"),
    ],
)
def test_a_topic_may_have_the_name_of_a_setting(text, topic, config, caplog):
    assert (declared(config, text), caplog.messages) == (((topic, "billing"),), [])


@pytest.mark.parametrize("table", ["node_identities", "tls.role-identity"])
def test_a_node_or_role_may_be_named_gateway(table, config, caplog):
    options = {"config": [config(f'[{table}]\ngateway = "gw-*.example"')[1]]}
    given = Settings([*SUBSCRIBERS, *node_table("broker")], options).given
    assert (("gateway", "gw-*.example"),) in given.values()
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("table", "key"), [("subscribers", "gateway"), ("node_identities", "gateways")]
)
def test_a_list_of_gateways_below_a_table_is_refused(table, key, refused, config):
    assert f"{key} has no effect" in refused("broker", *config(f'[{table}]\n{key} = ["gate-1"]'))


def test_another_setting_below_a_table_is_logged(config, caplog):
    assert declared(config, '[subscribers]\ndrain_timeout = "9s"') == (("drain_timeout", "9s"),)
    assert "drain_timeout has no effect" in caplog.text


def test_commas_separate_the_names_of_a_string_but_not_of_a_list(config, caplog):
    found = declared(config, '[subscribers]\norders = "billing, shipping"\nparcels = ["a,b"]')
    assert found == (("orders", "billing"), ("orders", "shipping"), ("parcels", "a,b"))
    assert "write them as a list" in caplog.text


@pytest.mark.parametrize("source", ["option", "variable"])
def test_the_declarations_that_a_file_loses_are_logged(source, config, caplog, monkeypatch):
    options = {"subscriber": ["orders=billing"]}
    if source == "variable":
        monkeypatch.setenv("ZTRANSPORT_SUBSCRIBER", *options.pop("subscriber"))
    found = declared(config, '[subscribers]\norders = ["billing", "shipping"]', **options)
    assert found == (("orders", "billing"),)
    assert "broker.toml, and drops orders=shipping:" in caplog.text


@pytest.mark.slow
async def test_a_private_store_with_the_default_name_opens_without_an_option(tmp_path, config):
    words, log = ["broker", *config('credit_timeout = "1m"')], ""
    for offset, options in enumerate([["--data-dir=broker.ztransport"], []]):
        with closing(Server(tmp_path, [*words, *options])) as broker, broker.running():
            async with roles.client(broker.address) as peer:
                assert await publish(peer, "orders", b"tea") == offset
        log += broker.log.read_text()
    store = tmp_path / "broker.ztransport"
    assert {path.stat().st_mode & 0o777 for path in store.iterdir()} == {0o600}
    assert store.stat().st_mode & 0o777 == 0o700
    assert (log.count("broker.ztransport"), log.count("credit_timeout is ignored")) == (1, 2)


@pytest.mark.parametrize("folder", ["other.ztransport", "b0.ztransport"])
def test_without_a_directory_no_store_is_created(folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / folder).mkdir()
    done = ztransport("broker", *PLAINTEXT, "--node-id=b0")
    assert done.returncode == 2
    assert f"there is no store in {tmp_path}/b0.ztransport: give --data-dir" in done.stderr
    assert list(tmp_path.rglob("*")) == [tmp_path / folder]


@pytest.mark.parametrize(
    ("node_id", "stem"),
    [
        ("broker-0", "broker-0"),
        ("../é", "..%2F%C3%A9"),
        ("n" * 200, "n" * 200),
        ("n" * 201, "n" * 200 + "-ad278f9e"),
    ],
)
def test_each_node_id_keeps_the_name_of_its_directory(node_id, stem):
    assert default_directory(node_id) == f"{stem}.ztransport"


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--in-memory --data-dir=store", "not both"),
        ("--data-dir=/dev/null/store", "--data-dir"),
        ("--credit-timeout=5s", "No such option"),
        ("--storage-bytes-max=0", "at least 1"),
    ],
)
def test_bad_storage_options_stop_the_start(options, cause, refused):
    assert cause in refused("broker", *PLAINTEXT, *options.split())


def test_only_a_brokers_file_may_have_credit_timeout(refused, config):
    assert "no setting 'credit_timeout'" in refused("gateway", *config("credit_timeout = 5"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("storage", "subscriber", "code"),
    [("disk", "absent", 0), ("memory", "absent", 1), ("memory", "stalled", 1), ("memory", "", 0)],
)
async def test_a_stop_fails_only_if_it_loses_a_subscribers_messages(storage, subscriber, code):
    options = [*PLAINTEXT, "--drain-timeout=100ms", *["--in-memory"] * (storage == "memory")]
    async with (
        running_server("broker", *options, stderr=subprocess.PIPE) as (process, announced),
        roles.client(announced["address"], "billing") as peer,
    ):
        if subscriber:
            await anext(stream := await peer.open_stream("subscribe", b"orders"))
        if subscriber == "absent":
            stream.close()
        await publish(peer, "orders", b"tea")
        process.send_signal(signal.SIGTERM)
        assert await process.wait() == code
        log = b"".join([part async for part in process.stderr])
    assert (b"confirmed messages are lost for 'billing'" in log) == bool(code)
    assert b"Traceback" not in log
