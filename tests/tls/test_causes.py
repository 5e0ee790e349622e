"""A refusal of a key or certificate names its true cause, and a remedy that works.

Each row has openssl make a root, an issuing CA and a leaf with one defect. Two nodes with these
files, and ``tls check``, must name the cause and the remedy. After the remedy, the nodes connect.
"""

import re
from contextlib import nullcontext
from dataclasses import dataclass

import pytest

import ztransport as zt
from tests.support.openssl import needs_openssl, shell
from ztransport.cli.tls_check import Choices, check, has_errors

pytestmark = [needs_openssl, pytest.mark.slow]

FUNCTIONS = r"""
cat > ca.cnf <<END
[ca]
default_ca = own
[own]
database = index
serial = serial
new_certs_dir = .
default_md = sha256
default_days = 300
unique_subject = no
policy = any
[any]
commonName = supplied
END
touch index
[ -e serial ] || echo 10 > serial
ec() { openssl genpkey -algorithm EC -pkeyopt "ec_paramgen_curve:$2" "${@:3}" -out "$1.key"; }
rsa() { openssl genpkey -algorithm RSA -pkeyopt "rsa_keygen_bits:$2" "${@:3}" -out "$1.key"; }
key() { openssl genpkey -algorithm "$2" -out "$1.key"; }
convert() { openssl ec -in "$1.key" "${@:2}" -out new.key; mv new.key "$1.key"; }
sign() {
    [ -e "$1.key" ] || ec "$1" P-256
    echo "$3" | tr ' ' '\n' > extensions
    openssl req -new -key "$1.key" -subj "/CN=$1" -out request
    openssl ca -batch -notext -config ca.cnf -in request -keyfile "$2.key" -out "$1.pem" \
        ${3:+-extfile extensions} "${@:4}"
}
issue() {
    local ca=basicConstraints=critical,CA:TRUE names=subjectAltName=IP:127.0.0.1
    sign root root "${ROOT-$ca} ${ROOT_ADDS-}" -selfsign ${ROOT_SIGN-}
    sign issuer root "${ISSUER-$ca} ${ISSUER_ADDS-}" -cert root.pem ${ISSUER_SIGN-}
    sign leaf issuer "$names extendedKeyUsage=${USAGE-serverAuth,clientAuth}" \
        -cert issuer.pem ${LEAF_SIGN-}
    cat leaf.pem issuer.pem > chain
    cp root.pem trust
    chmod 600 leaf.key
}
bundle() { openssl crl2pkcs7 -nocrl -certfile "$1" "${@:2}"; }
mislabelled() { bundle "$1" | sed 's/ PKCS7-----/ CERTIFICATE-----/'; }
unbundle() { openssl pkcs7 -print_certs -in "$1" "${@:2}" -out new; mv new "$1"; }
section() { awk -v n="$2" '/BEGIN/ { count++ } count == n' "$1"; }
"""


@dataclass(frozen=True)
class Row:
    make: str
    cause: str
    advice: str
    cure: str


def new_key(owner, make, cause):
    """A row whose remedy is another key for the leaf, or a CA with another key."""
    if owner == "leaf":
        return Row(f"{make}; issue", cause, "make .*key", "ec leaf P-256; issue")
    advice = "certificate from (a|another) CA"
    return Row(f"{make}; issue", f"CN={owner} .*{cause}", advice, f"ec {owner} P-256; issue")


def other_ca(settings, cause):
    return Row(f"{settings} issue", cause, "another CA", "issue")


def signed(owner, options, cause, make="true"):
    again = "-md sha256"
    if "pss" in options:
        again += " -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest"
    variable = f"{owner.upper()}_SIGN"
    make = f"{make}; {variable}='{options}' issue"
    return Row(make, cause, "signed again with SHA-256", f"{variable}='{again}' issue")


def early(owner, start):
    return Row(f"{owner}_SIGN='-startdate {start}' issue", "before 1970", "later start", "issue")


EXPLICIT = "-pkeyopt ec_param_enc:explicit"
PSS = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:max"
PKCS7 = ("PKCS#7", "openssl pkcs7 -print_certs")
PAST = "-startdate 20200101000000Z -enddate 20210101000000Z"
FUTURE = "-startdate 21000101000000Z -enddate 21010101000000Z"

ROWS = {
    # The forms and algorithms of the leaf's key.
    **{
        f"explicit {curve}": Row(
            f"ec leaf {curve} {EXPLICIT}; issue",
            "explicit curve parameters",
            "openssl ec -param_enc named_curve",
            "convert leaf -param_enc named_curve; issue",
        )
        for curve in ("P-256", "P-384")
    },
    **{
        f"{form} point": Row(
            f"ec leaf P-256; convert leaf -conv_form {form}; issue",
            f"{form}.* point",
            "openssl ec -conv_form uncompressed",
            "convert leaf -conv_form uncompressed; issue",
        )
        for form in ("compressed", "hybrid")
    },
    "three primes": new_key("leaf", "rsa leaf 2048 -pkeyopt rsa_keygen_primes:3", "two primes"),
    "short key": new_key("leaf", "rsa leaf 1024", "2048 bits or more|1024 bits"),
    "exponent 3": new_key("leaf", "rsa leaf 2048 -pkeyopt rsa_keygen_pubexp:3", "exponent"),
    "Brainpool key": new_key("leaf", "ec leaf brainpoolP256r1", "P-256, P-384"),
    "Ed448 key": new_key("leaf", "key leaf ED448", "Ed25519"),
    "PSS-only key": new_key("leaf", "key leaf RSA-PSS", "RSASSA-PSS"),
    "another key": Row(
        "issue; mv leaf.key own.key; ec leaf P-256", "is not the key of", "", "mv own.key leaf.key"
    ),
    "root first": Row(
        "issue; cat root.pem issuer.pem leaf.pem > chain",
        "but of certificate 3",
        "put the leaf first",
        "cat leaf.pem issuer.pem root.pem > chain",
    ),
    # The keys of CAs.
    **{
        f"{name} {owner}": new_key(owner, make.format(owner), cause)
        for owner in ("root", "issuer")
        for name, make, cause in (
            ("short", "rsa {} 1024", "1024 bits"),
            ("Brainpool", "ec {} brainpoolP256r1", "curve is none of"),
            ("secp256k1", "ec {} secp256k1", "curve is none of"),
            ("explicit", "ec {} P-256 " + EXPLICIT, "explicit curve parameters"),
            ("Ed448", "key {} ED448", "neither RSA nor ECDSA nor Ed25519"),
            ("PSS-only", "key {} RSA-PSS", "RSASSA-PSS"),
        )
    },
    "issuer with exponent 3": new_key(
        "issuer", "rsa issuer 2048 -pkeyopt rsa_keygen_pubexp:3", "exponent"
    ),
    # Signatures.
    "SHA-1 on the leaf": signed("leaf", "-md sha1", "SHA-1"),
    "SHA-1 on the issuer": signed("issuer", "-md sha1", "CN=issuer .*SHA-1"),
    "SHA-224 on the leaf": signed("leaf", "-md sha224", "CN=leaf .*SHA-224"),
    "SHA-224 on the issuer": signed("issuer", "-md sha224", "CN=issuer .*SHA-224"),
    "SHA-3": signed("leaf", "-md sha3-256", "CN=leaf .*SHA-3", "rsa issuer 2048"),
    "longest PSS salt": signed("leaf", PSS, "CN=leaf .*salt", "rsa issuer 2048"),
    # What CAs may do.
    **{
        f"{owner} for {usage}": other_ca(
            f"{owner.upper()}_ADDS=extendedKeyUsage={usage}", f"CN={owner} .*extended key usage"
        )
        for owner in ("root", "issuer")
        for usage in ("serverAuth", "clientAuth", "anyExtendedKeyUsage")
    },
    "issuer may not sign": other_ca("ISSUER_ADDS=keyUsage=cRLSign", "CN=issuer lacks keyCertSign"),
    "root may not sign": other_ca("ROOT_ADDS=keyUsage=cRLSign", "CN=root lacks keyCertSign"),
    "issuer is no CA": other_ca("ISSUER=basicConstraints=CA:FALSE", "CN=issuer lacks CA:TRUE"),
    "path too long": other_ca("ROOT=basicConstraints=CA:TRUE,pathlen:0", "CN=root allows fewer"),
    "root is no CA": Row(
        "ROOT=subjectKeyIdentifier=hash issue", "CN=root .*lacks CA:TRUE", "with .*CA:TRUE", "issue"
    ),
    "leaf for neither role": Row(
        "USAGE=codeSigning issue", "its extended key usage lacks", "serverAuth and client", "issue"
    ),
    # Containers.
    "PKCS#7 as trust": Row("issue; bundle root.pem > trust", *PKCS7, "unbundle trust"),
    "PKCS#7 in DER": Row(
        "issue; bundle root.pem -outform DER > trust", *PKCS7, "unbundle trust -inform DER"
    ),
    "mislabelled trust": Row("issue; mislabelled root.pem > trust", *PKCS7, "unbundle trust"),
    "mislabelled chain": Row(
        "issue; mislabelled chain > new; mv new chain", *PKCS7, "unbundle chain"
    ),
    **{
        f"{kind} after leaf": Row(
            f"issue; {{ cat leaf.pem; {kind} issuer.pem; }} > chain",
            *PKCS7,
            "section chain 2 > part; unbundle part; cat leaf.pem part > chain",
        )
        for kind in ("bundle", "mislabelled")
    },
    "bundle after another CA": Row(
        "issue; sign other other basicConstraints=CA:TRUE -selfsign;"
        "{ cat other.pem; bundle root.pem; } > trust",
        *PKCS7,
        "section trust 2 > part; unbundle part; cat other.pem part > trust",
    ),
    "DER with a line break": Row(
        "issue; { openssl x509 -in root.pem -outform DER; echo; } > trust",
        "DER certificate with more bytes",
        "openssl x509 -inform DER",
        "openssl x509 -inform DER -in trust -out new; mv new trust",
    ),
    # Dates and serial numbers.
    "root from 1969": early("ROOT", "19691231230000Z"),
    "issuer from 1969": early("ISSUER", "19691231230000Z"),
    "leaf from 1950": early("LEAF", "19500101000000Z"),
    "leaf from 1900": early("LEAF", "19000101000000Z"),
    **{
        f"expired {owner}": Row(
            f"{owner.upper()}_SIGN='{PAST}' issue", f"expired .*CN={owner}", "renew", "issue"
        )
        for owner in ("root", "issuer", "leaf")
    },
    "future issuer": Row(f"ISSUER_SIGN='{FUTURE}' issue", "yet .*CN=issuer", "clock", "issue"),
    "long serial numbers": Row(
        f"echo {'12' * 24} > serial; issue", "serial number", "shorter", "echo 70 > serial; issue"
    ),
}

ONLY_WARNED = {"bundle after leaf", "mislabelled after leaf", "bundle after another CA"}
"""The rows whose files load without a section. The handshake cannot know what that contained."""

DEBUG_TEXT = re.compile(r"[a-z][A-Z][a-z]+[A-Z]\w*( \{|\()|Bad[A-Z]|\[\d+, \d+")


async def connect(folder):
    tls = zt.TLSConfig(
        certificate_chain_path=folder / "chain",
        private_key_path=folder / "leaf.key",
        trust=(folder / "trust",),
        client_auth="required",
    )
    async with (
        zt.open_node("127.0.0.1:0", cluster="c", node_id="shop", tls=tls) as shop,
        zt.open_node(None, cluster="c", node_id="web", tls=tls) as web,
    ):
        await web.connect(shop.address)


def findings(folder):
    files = [str(folder / "chain"), str(folder / "leaf.key")]
    return check(files, Choices(trust=(folder / "trust",)))


def assert_explains(text, row):
    assert re.search(row.cause, text), text
    assert re.search(row.advice, text), text
    assert not DEBUG_TEXT.search(text), text
    assert not re.search("; .*; correct it", text), text


@pytest.mark.parametrize("name", ROWS)
async def test_a_refusal_names_its_cause_and_a_remedy_that_works(name, tmp_path_factory, caplog):
    row, folder = ROWS[name], tmp_path_factory.mktemp("files")
    shell(FUNCTIONS + row.make, folder)
    with pytest.raises((zt.TLSError, zt.ConfigurationError)) as refused:
        await connect(folder)
    assert_explains(caplog.text if name in ONLY_WARNED else str(refused.value), row)
    assert not DEBUG_TEXT.search(f"{refused.value} {caplog.text}")
    found = [one for one in findings(folder) if one.severity != "info"]
    assert_explains("\n".join(f"{one.problem}; {one.remedy}" for one in found), row)

    shell(FUNCTIONS + row.cure, folder)
    await connect(folder)
    assert not has_errors(findings(folder))


def test_check_warns_of_a_ca_that_takes_a_role_from_a_chain_without_its_key(tmp_path):
    shell(FUNCTIONS + "ISSUER_ADDS=extendedKeyUsage=serverAuth issue", tmp_path)
    found = check([str(tmp_path / "chain")], Choices(trust=(tmp_path / "trust",)))
    [warning] = [one for one in found if one.severity != "info"]
    assert re.search("CN=issuer .*lacks clientAuth", warning.problem)


async def test_a_weak_ca_above_a_trusted_one_is_neither_refused_nor_warned_of(tmp_path, caplog):
    shell(FUNCTIONS + "rsa root 1024; issue; cat root.pem >> chain; cp issuer.pem trust", tmp_path)
    await connect(tmp_path)
    assert "unfit CA" not in caplog.text


@pytest.mark.parametrize(
    ("make", "trusted"),
    [
        ("rsa root 2048 -pkeyopt rsa_keygen_pubexp:3", "root"),
        ("rsa root 1024", "issuer"),
        ("ROOT=", "issuer"),
    ],
    ids=["exponent 3", "short key above the trusted CA", "version 1 above the trusted CA"],
)
async def test_check_passes_a_working_chain_that_ends_with_a_weak_root(make, trusted, tmp_path):
    shell(FUNCTIONS + f"{make}; issue; cat root.pem >> chain; cp {trusted}.pem trust", tmp_path)
    await connect(tmp_path)
    assert not has_errors(findings(tmp_path))


def test_check_fails_a_chain_that_ends_with_a_trusted_root_whose_key_is_unusable(tmp_path):
    shell(FUNCTIONS + "rsa root 1024; issue; cat root.pem >> chain", tmp_path)
    errors = [one.problem for one in findings(tmp_path) if one.severity == "error"]
    assert "1024 bits, fewer than 2048" in " ".join(errors)


@pytest.mark.parametrize("chain", ["leaf issuer root", "direct root"])
@pytest.mark.parametrize(
    ("make", "works"),
    [
        ("rsa root 2048 -pkeyopt rsa_keygen_pubexp:3", True),
        ("rsa root 1024", False),
        ("key root ED448", False),
        ("ROOT=", False),
    ],
    ids=["exponent 3", "short key", "Ed448", "version 1"],
)
async def test_check_agrees_with_a_handshake_on_a_weak_root(make, works, chain, tmp_path):
    direct = "cp leaf.key direct.key; sign direct root subjectAltName=IP:127.0.0.1 -cert root.pem"
    join = f"for one in {chain}; do cat $one.pem; done > chain"
    shell(FUNCTIONS + f"{make}; issue; {direct}; {join}", tmp_path)
    with nullcontext() if works else pytest.raises((zt.TLSError, zt.ConfigurationError)):
        await connect(tmp_path)
    files = [str(tmp_path / "chain"), str(tmp_path / "leaf.key")]
    for trust in ((), ("chain",), (tmp_path / "trust",)):
        for given in (files, files[:1]):
            assert has_errors(check(given, Choices(trust=trust))) != works, (trust, given)


@pytest.mark.parametrize("order", ["root issuer leaf", "issuer leaf", "issuer root leaf"])
def test_check_blames_only_the_order_of_a_chain_that_begins_with_a_ca(order, tmp_path):
    shell(FUNCTIONS + f"issue; for one in {order}; do cat $one.pem; done > chain", tmp_path)
    found = check([str(tmp_path / "chain"), str(tmp_path / "leaf.key")], Choices())
    remedies = [one.remedy for one in found if one.severity != "info"]
    assert len(remedies) == 2
    assert all(remedy.startswith("put the leaf first") for remedy in remedies)


async def test_a_name_with_a_final_dot_is_named_as_the_cause_of_a_mismatch(tmp_path):
    make = "issue; sign leaf root subjectAltName=DNS:a.example. -cert root.pem; cp leaf.pem chain"
    shell(FUNCTIONS + make, tmp_path)
    trust = (tmp_path / "trust",)
    own = {"certificate_chain_path": tmp_path / "chain", "private_key_path": tmp_path / "leaf.key"}
    async with (
        zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=zt.TLSConfig(**own)) as shop,
        zt.open_node(None, cluster="c", node_id="b", tls=zt.TLSConfig(trust=trust)) as web,
    ):
        with pytest.raises(zt.NameMismatch, match="final dot never matches"):
            await web.connect(shop.address, server_name="a.example.")


@pytest.mark.parametrize("name", ["mislabelled chain", "leaf from 1950", "issuer from 1969"])
def test_check_names_an_unreadable_certificate_of_a_chain_alone(name, tmp_path):
    shell(FUNCTIONS + ROWS[name].make, tmp_path)
    found = check([str(tmp_path / "chain")], Choices())
    assert_explains("\n".join(f"{one.problem}; {one.remedy}" for one in found), ROWS[name])
