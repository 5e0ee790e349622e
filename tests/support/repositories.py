"""Builds the files and Git repositories of a user's project."""

import subprocess


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def git(*words, cwd=None):
    options = ["-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "gc.auto=0"]
    subprocess.run(["git", *options, *words], cwd=cwd, check=True, capture_output=True)


def commit(folder):
    for words in (["init"], ["add", "."], ["commit", "-m", "first"]):
        git(*words, cwd=folder)
