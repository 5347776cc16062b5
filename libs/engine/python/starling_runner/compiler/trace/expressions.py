"""Evaluates the expressions of own code. Any syntax that has no case here stops the trace."""

import ast
import contextlib
import operator
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from ..own_code import OutOfTime
from . import built_ins, calls, objects, operators, paths, row_loops, source
from .cells import QUOTATION, Each, Special, kind_of, require, resolved
from .graph import Untraceable
from .operators import truth
from .paths import at_once, current, made
from .row_loops import iterate

OPERATORS: dict[type, str] = {
    ast.Add: "add",
    ast.Sub: "subtract",
    ast.Mult: "multiply",
    ast.Div: "divide",
    ast.FloorDiv: "floor_divide",
    ast.Mod: "mod",
    ast.Pow: "power",
    ast.BitAnd: "and",
    ast.BitOr: "or",
    ast.BitXor: "xor",
    ast.Lt: "less",
    ast.LtE: "less_equal",
    ast.Gt: "greater",
    ast.GtE: "greater_equal",
    ast.Eq: "equal",
    ast.NotEq: "not_equal",
}
CONVERSIONS: dict[int, Callable[[Any], Any]] = {-1: lambda value: value, ord("s"): str, ord("r"): repr}
CODE_CHARACTERS_MAX = 60
# These steer the trace. Any other exception is a case that the tracer does not cover.
SIGNALS = (paths.Raised, paths.Fork, paths.Ended, OutOfTime, row_loops.Restart)


def describe(node: ast.AST) -> str:
    code = ast.unparse(node.func if isinstance(node, ast.Call) else node).partition("\n")[0]
    code = code if len(code) <= CODE_CHARACTERS_MAX else "…" + code[-CODE_CHARACTERS_MAX:]
    return f"{'calls' if isinstance(node, ast.Call) else 'uses'} `{code}`"


@dataclass
class Frame:
    """The variables of a function or a comprehension."""

    file: str
    # The frame around it, or the closure, the globals and the built-ins of a real function.
    outer: "Frame | Mapping[str, Any]"
    # Makes the function for a `def` or a `lambda`.
    define: Callable[["Frame", source.Definition], Special]
    local_names: frozenset[str] = frozenset()
    # The names that are declared `global` or `nonlocal`.
    shared_names: frozenset[str] = frozenset()
    variables: dict[str, Any] = field(default_factory=dict)
    # The name of the first parameter, which `super()` reads.
    first: str = ""

    def __getitem__(self, name: str) -> Any:
        if name in self.variables:
            return self.variables[name]
        require(
            name not in self.local_names - self.shared_names, f"reads `{name}`, which is unset or set by another row"
        )
        require(name not in self.shared_names or not isinstance(self.outer, Frame))
        require(not name.startswith("__") or name.endswith("__"))
        return self.outer[name]

    def bind(self, name: str, value: Any) -> None:
        require(name not in self.shared_names, f"changes the outer variable `{name}`")
        self.variables[name] = value

    @contextlib.contextmanager
    def at(self, node: Any) -> Iterator[None]:
        """Errors keep the innermost place, and those without a reason name the code there."""
        trace = current()
        outer = trace.place
        trace.place = f" ({self.file}, line {node.lineno})"
        try:
            paths.count_work()
            yield
        except SIGNALS:
            raise
        except Exception as error:
            if isinstance(error, paths.NeedsFork) or isinstance(error, Untraceable) and str(error):
                raise
            raise Untraceable(describe(node)) from error
        trace.place = outer

    def value(self, node: ast.expr | None) -> Any:
        if node is None:
            return None
        with self.at(node):
            return resolved(self.evaluate(node))

    def values(self, nodes: list[ast.expr]) -> list[Any]:
        found: list[Any] = []
        for node in nodes:
            found += iterate(self.value(node.value)) if isinstance(node, ast.Starred) else [self.value(node)]
        return found

    def test(self, node: ast.expr) -> bool:
        return truth(self.value(node))

    def evaluate(self, node: ast.expr) -> Any:
        match node:
            case ast.Constant():
                return node.value
            case ast.Name():
                return self[node.id]
            case ast.Attribute(attr="append"):
                # A loop over the rows may append to a list that it must not read.
                return objects.attribute_of(self.evaluate(node.value), node.attr)
            case ast.Attribute():
                return objects.attribute_of(self.value(node.value), node.attr)
            case ast.Subscript():
                return operators.subscript(self.value(node.value), self.value(node.slice))
            case ast.Slice():
                return slice(self.value(node.lower), self.value(node.upper), self.value(node.step))
            case ast.Tuple():
                return tuple(self.values(node.elts))
            case ast.List():
                return made(self.values(node.elts))
            case ast.Set():
                return calls.on_plain_values(set, self.values(node.elts))
            case ast.Dict():
                pairs: list[Any] = []
                for key, value in zip(node.keys, node.values, strict=True):
                    pairs += [(self.value(key), self.value(value))] if key else self.unpacked(value).items()
                return built_ins.new_dict(pairs)
            case ast.BinOp():
                return operators.binary(OPERATORS[type(node.op)], self.value(node.left), self.value(node.right))
            case ast.UnaryOp(op=ast.Not()):
                return operators.negation(self.value(node.operand))
            case ast.UnaryOp(op=ast.USub() | ast.Invert()):
                real = operator.neg if isinstance(node.op, ast.USub) else operator.invert
                return operators.unary(real, self.value(node.operand))
            case ast.BoolOp():
                return at_once(lambda: self.short_circuit(node))
            case ast.Compare():
                return at_once(lambda: self.compare(node)) if len(node.ops) > 1 else self.compare(node)
            case ast.IfExp():
                return at_once(lambda: self.value(node.body if self.test(node.test) else node.orelse))
            case ast.Lambda():
                return self.define(self, node)
            case ast.Call():
                return self.call(node)
            case ast.JoinedStr():
                parts = self.values(node.values)
                return QUOTATION if any(part is QUOTATION for part in parts) else "".join(parts)
            case ast.FormattedValue():
                convert = CONVERSIONS[node.conversion]
                subject = self.value(node.value)
                specification = self.value(node.format_spec) or ""
                return operators.quoted(lambda one: format(convert(one), specification), subject)
            case ast.GeneratorExp():
                return self.generate(node.generators, node.elt)
            case ast.ListComp():
                return built_ins.new_list(self.generate(node.generators, node.elt))
            case ast.SetComp():
                return calls.on_plain_values(set, self.generate(node.generators, node.elt))
            case ast.DictComp():
                pair = ast.copy_location(ast.Tuple([node.key, node.value], ast.Load()), node)
                return built_ins.new_dict(self.generate(node.generators, pair))
        raise Untraceable("")

    def unpacked(self, node: ast.expr) -> dict[Any, Any]:
        mapping = self.value(node)
        require(type(mapping) is dict or kind_of(mapping) == "row")
        return built_ins.new_dict(mapping)

    def short_circuit(self, node: ast.BoolOp) -> Any:
        for operand in node.values[:-1]:
            value = self.value(operand)
            if truth(value) == isinstance(node.op, ast.Or):
                return value
        return self.value(node.values[-1])

    def compare(self, node: ast.Compare) -> Any:
        left = self.value(node.left)
        for op, comparator in zip(node.ops, node.comparators, strict=True):
            right = self.value(comparator)
            if type(op) in OPERATORS:
                result = operators.binary(OPERATORS[type(op)], left, right)
            else:
                result = (operators.is_same if isinstance(op, ast.Is | ast.IsNot) else operators.contains)(left, right)
                result = operators.negation(result) if isinstance(op, ast.IsNot | ast.NotIn) else result
            if comparator is node.comparators[-1] or not truth(result):
                break
            left = right
        return result

    def call(self, node: ast.Call) -> Any:
        function = self.evaluate(node.func)
        if function is super and not node.args:
            return Special("super", (self["__class__"], self.variables[self.first]))
        arguments = self.values(node.args)
        options: dict[str, Any] = {}
        for keyword in node.keywords:
            more = {keyword.arg: self.value(keyword.value)} if keyword.arg else self.unpacked(keyword.value)
            options = dict(**options, **more)
        try:
            return current().call(function, *arguments, **options)
        except Untraceable as error:
            if type(error) is Untraceable and not str(error) and (library := source.library_of(function)):
                raise Untraceable(f"{describe(node)}, which comes from {library}") from error
            raise

    def generate(self, clauses: list[ast.comprehension], element: ast.expr) -> Any:
        """A generator, which is as lazy as Python's."""
        values = self.value(clauses[0].iter)
        names = frozenset(name for clause in clauses for name in source.assigned_names(clause))
        inner = Frame(self.file, self, self.define, names)

        def items(given: Iterator[Any], clause: ast.comprehension, *later: ast.comprehension) -> Iterator[Any]:
            for item in given:
                inner.assign(clause.target, item)
                if all(map(inner.test, clause.ifs)):
                    yield from items(iterate(inner.value(later[0].iter)), *later) if later else [inner.value(element)]

        each = row_loops.over_rows(values)
        if each is None:
            return row_loops.stream(items(iterate(values), *clauses))
        require(len(clauses) == 1 and not clauses[0].ifs, "filters or slices the rows")
        row_loops.consume(each)
        return made(Each(lambda: next(items(iterate([row_loops.item_of(each)]), *clauses)), "iterator"))

    def assign(self, target: ast.expr, value: Any) -> None:
        match target:
            case ast.Name():
                self.bind(target.id, value)
            case ast.Tuple() | ast.List():
                for inner, item in list(zip(target.elts, iterate(value), strict=True)):
                    self.assign(inner, item)
            case ast.Subscript():
                operators.change_item("__setitem__", self.value(target.value), self.value(target.slice), value)
            case ast.Attribute():
                objects.set_attribute(self.value(target.value), target.attr, value)
            case _:
                raise Untraceable("")
