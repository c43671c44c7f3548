"""Every mutation can be planted, uses names that exist, and has a killer. No killer runs here."""

from __future__ import annotations

import ast
import builtins
import re
import ssl
from functools import cache
from pathlib import Path

import pytest

from tests.support.mutations.catalogue import Mutation
from tests.support.mutations.faults import apply, never, skip
from tests.support.mutations.run import ALL, CAMPAIGNS
from tests.support.mutations.targets import ROOT, locate, parse, sources


@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_a_mutation_changes_its_target_and_uses_names_that_exist(mutation: Mutation) -> None:
    """A mutant that dies of a SyntaxError, NameError or AttributeError proves nothing about its killer."""
    target = locate(mutation.target)

    code = ast.unparse(target.mutated(mutation.faults))

    assert ast.unparse(target.node) != code
    compile(code, mutation.target, "exec")
    mutant = ast.parse(code)
    added = _free_names(mutant) - _free_names(target.node) - set(dir(builtins))
    assert [] == [name for name in added if name not in _globals(target.path)]
    attributes = _attributes(mutant) - _attributes(target.node)
    assert [] == [pair for pair in attributes if not _is_known(*pair, target.path)]


@pytest.mark.parametrize("killer", sorted({mutation.killer for mutation in ALL} - set(CAMPAIGNS)))
def test_a_killer_exists(killer: str) -> None:
    """A test that is moved or renamed takes its mutations along."""
    path, *names = killer.partition("[")[0].split("::")

    assert (ROOT / path).exists()
    for name in names:
        assert re.search(rf"(def |class |\n){name}\b", (ROOT / path).read_text())


def test_there_are_at_least_twenty_mutations_with_names_of_their_own() -> None:
    """Each safeguard counts once."""
    assert 20 <= len({mutation.name for mutation in ALL}) == len(ALL)


def test_a_fault_changes_only_the_place_that_mentions_its_words() -> None:
    """Strings and the body of a compound statement do not select a place."""
    tree = ast.parse("if self._closed:\n    stop()\n    log('stop')")

    apply([never("closed"), skip("stop")], tree)

    assert "if False:\n    pass\n    log('stop')" == ast.unparse(tree)


@pytest.mark.parametrize("code", ["start()", "stop(1); stop(2)"])
def test_a_fault_without_a_single_place_is_rejected(code: str) -> None:
    """A rewritten safeguard must not move its fault silently."""
    with pytest.raises(LookupError):
        apply([skip("stop")], ast.parse(code))


def _free_names(tree: ast.AST) -> set[str]:
    """Return the names that `tree` reads and does not bind."""
    read, bound = set(), set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
            read.add(node.id)
        elif not isinstance(node, ast.keyword):
            bound.update({getattr(node, field, "") for field in ("id", "arg", "name")})
    return read - bound


@cache
def _globals(path: Path) -> set[str]:
    return set(compile(parse(path), path, "exec").co_names)


def _attributes(tree: ast.AST) -> set[tuple[str, str]]:
    nodes = (node for node in ast.walk(tree) if isinstance(node, ast.Attribute))
    return {(getattr(node.value, "id", ""), node.attr) for node in nodes}


def _is_known(owner: str, attribute: str, path: Path) -> bool:
    """Whether the attribute exists. For an attribute of `self`, only its own module is searched."""
    if owner != "self" and any(hasattr(library, attribute) for library in (ssl, Path)):
        return True
    texts = [sources()[path]] if owner == "self" else sources().values()
    pattern = re.compile(rf"(\.|def ){attribute}\b")
    return any(attribute in text and pattern.search(text) for text in texts)
