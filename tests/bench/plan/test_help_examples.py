"""Every value that the help of `bench run` gives as an example is accepted."""

import re

import pytest
import typer

from ztransport_bench.cli.commands import app
from ztransport_bench.job import Job
from ztransport_bench.plan.settings import Settings

EXAMPLES = [
    (option.name, example)
    for option in typer.main.get_command(app).commands["run"].params
    for example in re.findall(r"such as (\S+?)[.,;]?(?: |$)", option.help or "")
]


def test_the_examples_are_found():
    assert {"size", "rate", "duration", "p99", "variant"} <= dict(EXAMPLES).keys()


@pytest.mark.parametrize(("name", "example"), EXAMPLES)
def test_a_run_is_planned_with_the_example_of_an_option(name, example):
    planned = Job(Settings().changed({name: example}), "run").profile
    assert planned != Job(Settings(), "run").profile
