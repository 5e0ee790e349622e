"""Every fragment of the manual compiles, and uses only names and arguments that exist.

A fragment is a Python block without a file name. It may await, and assume variables. Those in
`ASSUMED` are checked against their classes, so a fragment must not use them for anything else.
"""

import ast
import inspect
import pkgutil
import textwrap

import pytest

from tests.support import tree
from tests.support.pages import BLOCK

ASSUMED = {
    "zt": "ztransport",
    "ztransport": "ztransport",
    "pubsub": "ztransport.pubsub",
    "node": "ztransport.Node",
    "peer": "ztransport.Peer",
    "group": "ztransport.Group",
    "stream": "ztransport.Stream",
    "message": "ztransport.Message",
    "subscription": "ztransport.Subscription",
}
PAGES = [
    tree.ROOT / "README.md",
    *sorted(tree.ROOT.glob("docs/guide/*.md")),
    *sorted(
        page
        for page in tree.ROOT.glob("docs/reference/*.md")
        if not page.with_suffix(".rst").exists()
    ),
]


def attribute_of(name, attribute):
    """Return what `name.attribute` stands for, or None if only an instance has the value."""
    try:
        return pkgutil.resolve_name(f"{ASSUMED[name]}.{attribute}")
    except AttributeError:
        owner = pkgutil.resolve_name(ASSUMED[name])
        if any(
            attribute in inspect.get_annotations(base) for base in getattr(owner, "__mro__", ())
        ):
            return None
        raise


def check(fragment):
    program = "async def fragment():\n" + textwrap.indent(textwrap.dedent(fragment), "    ")
    compile(program, "<fragment>", "exec")
    for part in ast.walk(ast.parse(program)):
        match part:
            case ast.Call(ast.Attribute(ast.Name(name), attribute)) if name in ASSUMED:
                check_keywords(attribute_of(name, attribute), part)
            case ast.Attribute(ast.Name(name), attribute) if name in ASSUMED:
                attribute_of(name, attribute)


def check_keywords(function, call):
    if keywords := {keyword.arg: None for keyword in call.keywords if keyword.arg}:
        inspect.signature(function).bind_partial(**keywords)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_the_fragments_of_a_page_use_the_real_api(page):
    for kind, name, text in BLOCK.findall(page.read_text(encoding="utf-8")):
        if kind == "python" and not name:
            check(text)


@pytest.mark.parametrize(
    ("fragment", "error"),
    [
        ("await peer.request(", SyntaxError),
        ("await peer.ask('price', b'')", AttributeError),
        ("print(message.body)", AttributeError),
        ("await peer.request('price', b'', deadline=1)", TypeError),
        ("zt.Limits(message_size=1)", TypeError),
    ],
)
def test_a_wrong_fragment_is_noticed(fragment, error):
    with pytest.raises(error):
        check(fragment)
