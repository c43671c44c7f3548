"""The faults that a mutation can plant in the syntax tree of a function, class or constant.

Most faults select their place by `words`: names, keywords or numbers that the place mentions, in any order
and without leading underscores. A compound statement mentions only the words of its header. Exactly one place
must match, unless `at=(2, 3)` selects the second of exactly three.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

Position = tuple[int, int]
Replacement = ast.AST | Sequence[ast.AST] | None
Places = Callable[[ast.AST], Iterator[tuple[ast.AST, ast.AST]]]
"""Yields each place directly at a node, with the node whose words select that place."""

ONLY: Final = (1, 1)


@dataclass(frozen=True, slots=True)
class Fault:
    """A change of one node of a syntax tree."""

    find: Callable[[ast.AST], list[ast.AST]]
    change: Callable[[ast.AST], Replacement]
    at: Position = ONLY


def skip(words: str, *, at: Position = ONLY) -> Fault:
    """Skip a statement, such as a call."""
    return Fault(_mentioning(words, _statements), lambda _: ast.Pass(), at)


def never(words: str = "", *, at: Position = ONLY) -> Fault:
    """Make a condition false."""
    return condition(words, "False", at=at)


def always(words: str = "", *, at: Position = ONLY) -> Fault:
    """Make a condition true."""
    return condition(words, "True", at=at)


def condition(words: str, value: str, *, at: Position = ONLY) -> Fault:
    """Test `value` in place of a condition."""
    return Fault(_mentioning(words, _conditions), lambda _: _expression(value), at)


def drop(words: str, *, at: Position = ONLY) -> Fault:
    """Drop an operand, a keyword argument, an element, or a filter of a comprehension."""
    return Fault(_mentioning(words, _operands), lambda _: None, at)


def assign(words: str, value: str, *, at: Position = ONLY) -> Fault:
    """Use `value` in an assignment or as a keyword argument."""
    return Fault(_mentioning(words, _assigned), lambda _: _expression(value), at)


def returns(value: str, words: str = "", *, at: Position = ONLY) -> Fault:
    """Make a `return` statement return `value`."""
    return Fault(_mentioning(words, _returned), lambda _: _expression(value), at)


def before(words: str, code: str, *, at: Position = ONLY) -> Fault:
    """Run `code` before a statement, for example to return early."""
    return Fault(_mentioning(words, _statements), lambda node: [*ast.parse(code).body, node], at)


def after(words: str, code: str, *, at: Position = ONLY) -> Fault:
    """Run `code` after a statement."""
    return Fault(_mentioning(words, _statements), lambda node: [node, *ast.parse(code).body], at)


def instead(words: str, code: str, *, at: Position = ONLY) -> Fault:
    """Run `code` in place of a statement."""
    return Fault(_mentioning(words, _statements), lambda _: ast.parse(code).body, at)


def in_string(old: str, new: str, *, at: Position = ONLY) -> Fault:
    """Replace a part of a string, such as an SQL statement."""

    def find(tree: ast.AST) -> list[ast.AST]:
        constants = (node for node in _walk(tree) if isinstance(node, ast.Constant))
        return [node for node in constants if str(node.value).count(old) == 1]

    def change(node: ast.AST) -> ast.AST:
        assert isinstance(node, ast.Constant)
        return ast.Constant(str(node.value).replace(old, new))

    return Fault(find, change, at)


def apply(faults: Sequence[Fault], tree: ast.AST) -> None:
    """Change `tree` in place. All faults select their places before the first change.

    Raises:
        LookupError: A fault matches too few or too many places.
    """
    chosen = {}
    for fault in faults:
        places = fault.find(tree)
        number, count = fault.at
        if len(places) != count:
            raise LookupError(f"expected {count} place(s), found {[*map(_header, places)]}")
        chosen[places[number - 1]] = fault
    _Planter(chosen).visit(tree)


@dataclass
class _Planter(ast.NodeTransformer):
    faults: dict[ast.AST, Fault]

    def visit(self, node: ast.AST) -> Replacement:
        self.generic_visit(node)
        if node in self.faults:
            return self.faults[node].change(node)
        if isinstance(node, ast.BoolOp | ast.BinOp):
            operands = [one for one in ast.iter_child_nodes(node) if isinstance(one, ast.expr)]
            if len(operands) == 1:
                return operands[0]
        return node


def _mentioning(words: str, places: Places) -> Callable[[ast.AST], list[ast.AST]]:
    def find(tree: ast.AST) -> list[ast.AST]:
        wanted = set(words.split())
        found = (pair for node in _walk(tree) for pair in places(node))
        return [place for place, label in found if wanted.issubset(_words(label))]

    return find


def _statements(node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    if isinstance(node, ast.stmt) and not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        yield node, node


def _conditions(node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    if isinstance(node, ast.If | ast.IfExp | ast.While):
        yield node.test, node.test
    elif isinstance(node, ast.comprehension):
        yield from ((test, test) for test in node.ifs)


def _operands(node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    if isinstance(node, ast.BoolOp | ast.BinOp | ast.Tuple | ast.List | ast.Set):
        yield from ((one, one) for one in ast.iter_child_nodes(node) if isinstance(one, ast.expr))
    elif isinstance(node, ast.keyword):
        yield node, node
    elif isinstance(node, ast.comprehension):
        yield from _conditions(node)


def _assigned(node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    if isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign | ast.keyword) and node.value:
        yield node.value, node


def _returned(node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    if isinstance(node, ast.Return) and node.value:
        yield node.value, node.value


def _walk(node: ast.AST) -> Iterator[ast.AST]:
    """Yield all nodes depth first, without docstrings."""
    if not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        yield node
        for child in ast.iter_child_nodes(node):
            yield from _walk(child)


def _words(node: ast.AST) -> list[str]:
    """Return the words of a node. Strings do not count, so that a message can be reworded."""
    code = re.sub(r"""[bf]?(['"])(\\.|.)*?\1""", "", _header(node))
    return re.findall(r"[^\W_]\w*", code)


def _header(node: ast.AST) -> str:
    return ast.unparse(node).partition("\n")[0]


def _expression(code: str) -> ast.expr:
    return ast.parse(code, mode="eval").body
