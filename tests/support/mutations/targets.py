"""Finds a function, class or constant by its name, wherever it is defined in the package."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from tests.support.mutations.faults import Fault, apply

ROOT: Final = Path(__file__).resolve().parents[3]


@dataclass(frozen=True, slots=True)
class Target:
    """A definition in the package."""

    path: Path
    """Relative to `ROOT`."""
    node: ast.stmt

    def mutated(self, faults: Sequence[Fault]) -> ast.stmt:
        """Return a copy of the definition that has the faults."""
        tree = ast.parse(ast.unparse(self.node)).body[0]
        apply(faults, tree)
        return tree

    def mutated_module(self, faults: Sequence[Fault]) -> str:
        """Return the source of the whole module, with the faults and without comments."""
        module = ast.parse(sources()[self.path])
        statements = (node for node in ast.walk(module) if isinstance(node, ast.stmt))
        apply(faults, next(node for node in statements if node.lineno == self.node.lineno))
        return ast.unparse(module) + "\n"


def locate(target: str) -> Target:
    """Find `Class.method`, `function` or `CONSTANT`. A prefix `module:` or `folder:` resolves an ambiguity.

    Raises:
        LookupError: The package has no such definition, or several.
    """
    prefix, _, qualified = target.rpartition(":")
    names = qualified.split(".")
    found = [
        Target(path, node)
        for path in _modules_by_name().get(names[0], ())
        if not prefix or f"/{prefix}/" in f"/{path.with_suffix('').as_posix()}/"
        # The last definition counts, because overloads precede their implementation.
        for node in [*_definitions(parse(path), names)][-1:]
    ]
    if len(found) != 1:
        raise LookupError(f"expected one {target}, found {[str(one.path) for one in found]}")
    return found[0]


@cache
def sources() -> dict[Path, str]:
    """Return the source of every module of the package."""
    return {path.relative_to(ROOT): path.read_text() for path in ROOT.glob("cache/**/*.py")}


@cache
def parse(path: Path) -> ast.Module:
    """Return the syntax tree of a module. Callers share the tree and must not change it."""
    return ast.parse(sources()[path])


@cache
def _modules_by_name() -> dict[str, set[Path]]:
    """Return the modules that may define each name. A regular expression saves parsing all of them."""
    modules = defaultdict(set)
    for path, source in sources().items():
        for name in re.findall(r"\n(?:class |def |async def )?(\w+)", source):
            modules[name].add(path)
    return modules


def _definitions(scope: ast.AST, names: Sequence[str]) -> Iterator[ast.stmt]:
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.stmt) and _name(node) == names[0]:
            yield from _definitions(node, names[1:]) if names[1:] else [node]


def _name(node: ast.stmt) -> str | None:
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return node.name
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return name
        case _:
            return None
