"""The interop build of Zeebe's classes contains only open-source code."""

from __future__ import annotations

import xml.etree.ElementTree as ET
import zipfile
from pathlib import Path

import pytest

from tests.interop import licences
from tests.support.tree import ROOT

APACHE = """/*
 * Copyright 2015-present Somebody
 *
 * Licensed under the Apache License, Version 2.0 (the "License");
 * you may not use this file except in compliance with the License.
 */
"""
VENDORS = """/*
 * Licensed under the Vendor's Community License 1.1.
 */
"""
CODE = "package a;\n\nclass Kept {}\n"
POM = """<project xmlns="http://maven.apache.org/POM/4.0.0">
  <parent><groupId>org.parents</groupId><artifactId>p</artifactId><version>7</version></parent>
  {}
</project>"""
LICENCE = "<licenses><license><name>{}</name></license></licenses>"


@pytest.mark.parametrize(
    ("text", "usable"),
    [
        (APACHE + CODE, True),
        (VENDORS + CODE, False),
        (VENDORS + APACHE + CODE, False),
        (CODE, False),
        (CODE + APACHE, False),
        (APACHE, False),
    ],
)
def test_a_source_file_is_usable_only_with_a_sole_apache_header(text: str, usable: bool) -> None:
    assert licences.is_apache(text.encode()) == usable


def fake_download(out: Path, name: str, group: str, licence: str) -> None:
    """Write a jar, its POM and an MIT-licensed parent POM where Maven would put them."""
    folder = out / "maven" / "repository" / group / "a" / "1"
    parent = out / "maven" / "repository" / "org/parents/p/7"
    for made in (folder, parent, out / "maven" / "jars"):
        made.mkdir(parents=True, exist_ok=True)
    (parent / "p-7.pom").write_text(POM.format(LICENCE.format("MIT License")))
    (folder / "a-1.pom").write_text(POM.format(licence))
    for jar in (folder / name, out / "maven" / "jars" / name):
        with zipfile.ZipFile(jar, "w") as archive:
            archive.writestr("a/Kept.java", APACHE + CODE)
            archive.writestr("a/Other.java", VENDORS + CODE)


def test_sources_are_unpacked_without_the_files_of_another_licence(tmp_path: Path) -> None:
    fake_download(tmp_path, "a-1-sources.jar", licences.VENDOR, LICENCE.format("Apache-2.0"))
    *_, (_, licence, evidence) = licences.collect(tmp_path)
    assert (licence, evidence) == ("Apache-2.0", "the header of each of 1 files; 1 are left out")
    unpacked = [file.name for file in (tmp_path / "sources").rglob("*") if file.is_file()]
    assert unpacked == ["Kept.java"]
    assert not list((tmp_path / "jars").iterdir())


@pytest.mark.parametrize(
    ("named", "spdx"), [("", "MIT"), (LICENCE.format("3-Clause BSD License"), "BSD-3-Clause")]
)
def test_a_library_has_the_licence_of_its_pom_or_of_its_parent(
    tmp_path: Path, named: str, spdx: str
) -> None:
    fake_download(tmp_path, "a-1.jar", "org/libraries", named)
    assert licences.collect(tmp_path)[-1] == ("a-1.jar", spdx, "its POM")
    assert (tmp_path / "jars" / "a-1.jar").exists()


@pytest.mark.parametrize(
    ("group", "licence", "words"),
    [
        ("org/libraries", "Vendor's Community License 1.1", "is not allowed: .*Community"),
        (licences.VENDOR, "Apache-2.0", "Take its sources"),
    ],
)
def test_a_library_that_is_not_open_source_fails_the_build(
    tmp_path: Path, group: str, licence: str, words: str
) -> None:
    fake_download(tmp_path, "a-1.jar", group, LICENCE.format(licence))
    with pytest.raises(licences.NotAllowedError, match=words):
        licences.collect(tmp_path)
    assert not list((tmp_path / "jars").iterdir())


ZEEBE = "io.camunda"


def test_the_pom_fetches_only_zeebes_sources_and_none_of_their_dependencies() -> None:
    project = ET.parse(ROOT / "tests" / "interop" / "pom.xml")
    wanted = [
        one
        for one in project.iterfind("{*}dependencies/{*}dependency")
        if one.findtext("{*}groupId") == ZEEBE
    ]
    assert wanted
    for dependency in wanted:
        assert dependency.findtext("{*}classifier") == "sources"
        assert dependency.findtext("{*}exclusions/{*}exclusion/{*}groupId") == "*"
        assert dependency.findtext("{*}exclusions/{*}exclusion/{*}artifactId") == "*"
