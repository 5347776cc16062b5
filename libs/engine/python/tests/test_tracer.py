"""Traces own code, evaluates its graph, and compares that with Python itself. No engine is needed for this."""

import contextlib
import io
import itertools
import math
import os
import sys
import tempfile
import textwrap
import types
import unittest
import warnings
from pathlib import Path
from unittest import mock

import fake_node  # noqa: F401 - it extends the path
import numpy as np
import pandas as pd
import random_functions
from starling_runner import errors
from starling_runner.compiler.inputs import Inputs
from starling_runner.compiler.plan_file import Prevented
from starling_runner.compiler.rows import Rows
from starling_runner.compiler.trace import graph, results, statements
from starling_runner.compiler.trace.tracer import Tracer
from starling_runner.loaded import Call
from starling_runner.serving import answers
from starling_runner.serving.columns import Table

SEEDS = range(int(os.environ.get("FIRST_SEED", "0")), int(os.environ.get("END_SEED", "30")))
PLAIN_ROWS = random_functions.rows(0, 4, odd_share=0)
SAMPLE = random_functions.table([*PLAIN_ROWS, PLAIN_ROWS[0] | {"note": None}])


def traced(function):
    """Returns a function that gives the fields or the status for one row."""
    form = Table.of(SAMPLE)
    runs = types.SimpleNamespace(form=form, sample=form.parts(SAMPLE))
    tracer = Tracer(runs, Inputs(runs, Call(function)), None, None)
    with tracer.tracing():
        fields = tracer.run(
            lambda rows: results.fields_of(statements.call(function, rows)), Rows.of(tracer.inputs), True
        )
        effects = tracer.trace.scopes[-1].effects

    def answer(row):
        cells = {node: row[SAMPLE.columns[value.column]] for node, value in tracer.lowering.values.items()}
        evaluate = graph.substitution(
            {node: graph.constant(node.data.gap if cell is None else cell) for node, cell in cells.items()}
        )
        statuses = (effect.action.status for effect in effects if evaluate(effect.condition).data)
        return next(statuses, None) or {name: evaluate(cell.node).data for name, [cell] in fields.items()}

    return answer


def in_python(function, rows):
    try:
        fields = answers.fields_of(function(random_functions.table(rows)))
    except Exception as error:  # noqa: BLE001 - its status is the result
        if errors.declined_status(error):
            return "unprocessable"
        return "invalid" if isinstance(error, errors.OF_THE_REQUEST) else "failed"
    return [dict(zip(fields, values, strict=True)) for values in zip(*fields.values(), strict=True)]


def are_equal(found, expected):
    if graph.is_gap_value(found) or pd.isna(expected):
        return graph.is_gap_value(found) and pd.isna(expected)
    return found == expected if isinstance(found, str) else math.isclose(found, expected, rel_tol=1e-11, abs_tol=1e-13)


class TracerTest(unittest.TestCase):
    numbers = itertools.count()

    def setUp(self):
        # It also runs under Python 3.10, which has no `enterContext`.
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(mock.patch.object(errors, "MODEL", f"{self.folder}/"))
        stack.enter_context(warnings.catch_warnings())
        warnings.simplefilter("ignore")
        stack.enter_context(np.errstate(all="ignore"))
        stack.enter_context(contextlib.redirect_stdout(io.StringIO()))

    def module(self, source):
        module = types.ModuleType(f"own{next(self.numbers)}")
        module.__file__ = str(self.folder / f"{module.__name__}.py")
        Path(module.__file__).write_text(source)
        sys.modules[module.__name__] = module
        exec(compile(source, module.__file__, "exec"), vars(module))  # noqa: S102
        return module

    def with_body(self, body, head=""):
        body = textwrap.indent(textwrap.dedent(body), "    ")
        return self.module(f"{random_functions.HEAD}\n{textwrap.dedent(head)}\ndef features(X):\n{body}\n")

    def assert_equals_python(self, function, answer, seed=0, count=24):
        """Each row goes alone, and those that are accepted also go together."""
        accepted = []
        for row in random_functions.rows(seed, count):
            if not isinstance(found := answer(row), str):
                accepted.append((row, found))
            elif found != "limit":
                self.assertEqual(found, in_python(function, [row]), row)
        for batch in filter(None, [*([one] for one in accepted), accepted]):
            expected = in_python(function, [row for row, _ in batch])
            self.assertIsInstance(expected, list, batch[:2])
            for (row, found), wanted in zip(batch, expected, strict=True):
                self.assertTrue(
                    all(are_equal(found[name], wanted[name]) for name in wanted), (len(batch), row, found, wanted)
                )

    def assert_compiles(self, body, head=""):
        function = self.with_body(body, head).features
        self.assert_equals_python(function, traced(function))

    def assert_refused(self, cases, head=""):
        for body, reason in cases.items():
            module = self.with_body(body + "\nreturn X.x", head)
            with self.subTest(body), self.assertRaisesRegex(Prevented, reason):
                traced(module.features)
            self.assertEqual(module.SEEN, [], body)


class Language(TracerTest):
    def test_classes_closures_and_decorators(self):
        head = """
            import functools
            def doubled(function):
                @functools.wraps(function)
                def wrapper(*arguments, **options):
                    return 2 * function(*arguments, **options)
                return wrapper
            class Base:
                offset = 3
                def __init__(self, factor): self.factor = factor
                def apply(self, value): return value * self.factor
            class Rule(Base):
                def __init__(self): super().__init__(1.5)
                @property
                def limit(self): return self.offset - 1
                @staticmethod
                def floor(value, *, low=0): return max(value, low)
                @doubled
                def apply(self, value): return self.floor(super().apply(value), low=self.limit)
                def __call__(self, value): return self.apply(value)
            RULE = Rule()
        """
        self.assert_compiles("return {'old': X.x.map(RULE), 'new': list(map(Rule().apply, X.y))}", head)

    def test_statements_on_plain_values(self):
        self.assert_compiles("""
            from math import pi
            weights = {name.lower(): index for index, name in enumerate(["X", "Y", "Z"], 1) if name != "Z"}
            late = [lambda: factor for factor in (2, 3)]
            total = 0
            for name, weight in [*weights.items(), ("absent", 1), ("x", 99)]:
                try:
                    total = total + X[f"{name}"] * weight * late[0]()
                except KeyError:
                    break
            else:
                total = X.x
            if set(weights) - set(X.columns) or len(X) == 0:
                raise ValueError("columns are missing")
            return total * pi
        """)

    def test_the_first_error_of_a_row_decides_its_status(self):
        self.assert_compiles("""
            out = []
            for index, row in enumerate(X.to_dict("records")):
                print(f"row {index}: {row['x']:.2f}", 1 / row["visits"])
                if row["x"] < 1:
                    raise Declined("too small")
                try:
                    out.append({"code": CODES[row["plan"]], "y": X.y[index]})
                except Exception as error:
                    logging.debug("failed: %s", error)
                    raise
            return out
        """)

    def test_a_change_inside_pipe_reaches_the_caller_only_if_it_does_in_pandas(self):
        self.assert_compiles("""
            def doubled(table):
                table["x"] = table.x * 2
                return table
            return {"new": X.pipe(doubled).x, "old": X.x}
        """)

    def test_the_infinities_of_a_logarithm_can_be_replaced(self):
        self.assert_compiles("return np.log(X.x.clip(lower=0)).replace([np.inf, -np.inf], np.nan).fillna(-9)")

    def test_a_warning_is_left_out_unless_it_is_an_error(self):
        body = "if (X.x > 99).any(): warnings.warn('large')"
        self.assert_compiles(body + "\nreturn X.x", "import warnings")
        warnings.simplefilter("error", UserWarning)
        self.assert_refused({body: "turns warnings into errors"}, "import warnings")

    def test_changes_in_place_are_seen_as_in_python(self):
        self.assert_compiles("""
            def total(values):
                result = 0.0
                for value in values:
                    values *= 2
                    result += value
                return result
            is_none = X.fillna({"x": 0}, inplace=True) is None
            return [total(np.array([row.x, row.y])) + is_none for row in X.itertuples()]
        """)

    def test_a_float_that_pandas_stores_as_an_integer_can_overflow(self):
        self.assert_compiles("return (X.x > 0).astype('int8').mask(X.x > 1, 100.0) * 2")
        self.assert_compiles("return ((X.x > 0) * 1).mask(X.x > 1, X.x * 0 + 1e15) * 100000")

    def test_a_power_of_negative_infinity(self):
        self.assert_compiles("return [value ** 0.5 for value in np.full(len(X), -np.inf)]")

    def test_iterators_see_a_new_column_only_if_they_do_in_pandas(self):
        self.assert_compiles("""
            iterators = {"names": (name for name in X), "numbered": enumerate(X), "items": X.items()}
            X["new"] = 1
            return {name: X.x * len(list(items)) for name, items in iterators.items()}
        """)
        self.assert_refused({"for name, _ in X.items():\n    if name == 'y': del X[name]": "while it iterates"})

    def test_a_source_that_has_changed_since_the_import_is_refused(self):
        module = self.with_body("return X.x + 11")
        file = Path(module.__file__)
        file.write_text(file.read_text().replace("+ 11", "+ 12"))
        with self.assertRaisesRegex(Prevented, "source differs"):
            traced(module.features)


class Refusals(TracerTest):
    def test_impure_code_is_refused_before_it_has_any_effect(self):
        head = """
            import collections, datetime, os
            COUNTS, TICKS, BUFFER, calls = collections.defaultdict(int), iter(range(9)), np.zeros(1), 0
            class Sneaky:
                def note(self, *_): SEEN.append(1)
                __add__ = __bool__ = __getattr__ = __str__ = __repr__ = __iter__ = __getitem__ = __eq__ = __array__ = note
            SNEAKY = Sneaky()
        """
        cases = {
            "datetime.datetime.now()": r"it calls `datetime.datetime.now` \(own\d+.py, line \d+\)",
            "try:\n    time.time()\nexcept BaseException:\n    pass": "calls `time.time`",
            "np.array(['now'], 'datetime64[s]') > np.array(['2030'], 'datetime64[s]')": "uses",
            "open(__file__)": "calls `open`",
            "os.environ['HOME']": "uses `os.environ",
            "np.random.rand()": "np.random",
            "global calls\ncalls += 1": "changes the outer variable `calls`",
            "SEEN.append(1)": "changes an object",
            "alias = SEEN\nalias += [1]": "changes an object",
            "max([SEEN]).append(1)": "changes an object",
            "[SEEN][:][0].append(1)": "changes an object",
            "[SEEN.append(v) for v in X.x]": "changes an object",
            "RATES['new'] = 1": "changes an object",
            "SNEAKY.calls = 1": "changes an object",
            "np.add(BUFFER, 1, BUFFER)": "calls `np.add`",
            "np.clip(BUFFER, 1, 2, out=BUFFER)": "calls `np.clip`",
            "np.asarray(BUFFER)[0] = 1": "uses",
            "COUNTS['a']": "uses",
            "for tick in TICKS: break": "uses",
            "for name in {'x', 'y'}: pass": "order of a set",
            "while True: pass": "uses `while True:`",
        }
        uses = [
            "SNEAKY + 1",
            "not SNEAKY",
            "SNEAKY.other",
            "print([SNEAKY])",
            "list(SNEAKY)",
            "SNEAKY[0]",
            "1 in [SNEAKY]",
        ]
        uses += ["X.x * SNEAKY", "X.drop('x', axis=SNEAKY)", "X.copy().fillna({}, inplace=SNEAKY)", "f'{SNEAKY}'"]
        self.assert_refused(cases | dict.fromkeys(uses, "uses|calls"), head)

    def test_a_refused_call_names_the_library_of_the_callee(self):
        library = types.ModuleType("schemas")
        source = """
            class Meta(type): pass
            class Model(metaclass=Meta):
                def __call__(self): pass
                @classmethod
                def parse(cls): pass
            def check(): pass
        """
        exec(compile(textwrap.dedent(source), "/schemas.py", "exec"), vars(library))  # noqa: S102
        head = "from schemas import Model, check\nclass Payment(Model): pass\nMODEL = Model()\ndef own(): check()"
        callees = ("Payment", "Payment.parse", "Model", "MODEL", "check")
        cases = {f"{name}()": rf"it calls `{name}`, which comes from schemas \(own" for name in callees}
        cases["own()"] = r"it calls `check`, which comes from schemas \(own"
        cases |= {f"{name}(X)": rf"it calls `{name}` \(own" for name in ("own", "open", "pd.get_dummies", "X.dropna")}
        sys.modules["schemas"] = library
        self.addCleanup(sys.modules.pop, "schemas")
        self.assert_refused(cases, head)

    def test_a_function_of_a_notebook_or_a_script_gets_advice(self):
        source = "def features(X):\n    return X.x\n"
        with tempfile.NamedTemporaryFile("w", suffix=".py") as script:
            print(source, file=script, flush=True)
            for file in (script.name, "/ipykernel_7/123.py", f"{self.folder}/<stdin>"):
                variables = {"__name__": "__main__"}
                exec(compile(source, file, "exec"), variables)  # noqa: S102
                with self.subTest(file), self.assertRaisesRegex(Prevented, "`features`.* move it into a module"):
                    traced(variables["features"])

    def test_nothing_may_depend_on_other_rows(self):
        loop = "out = []\nfor v in X.y:\n    {}\nX['x'] = out".format
        cases = {
            "X.iloc[0]": "other rows",
            "X[['x', 'y']].values[0][1]": "other rows",
            "X.x - X.x.mean()": "`mean` of all rows",
            "X.x.values + X[['y']].values": "other rows",
            "X[['x', 'y']].values.ravel()": "other rows",
            "if len(X) > 100: X['x'] = 0": "number or the order",
            "X['x'] = [i * 2 for i in range(len(X))]": "number or the order",
            "[pd.DataFrame([row]).x[0] for _, row in X.iterrows()]": "calls `pd.DataFrame`",
            "X = X[:1000]": "filters or slices",
            "X = X[X.x > 0]": "filters or slices",
            "X = X.dropna()": "calls `X.dropna`",
            "pd.get_dummies(X)": "calls `pd.get_dummies`",
            "pd.cut(X.x, 3, labels=False)": "edges of its bins",
            "X.plan.astype('category')": "infers categories",
            "if (X.y > 9).any(): X['x'] = 0.0": "other rows",
            "if (X.y > 9).all(): raise ValueError": "other rows",
            "if (X.y > 9).any() and (X.x > 9).any(): raise ValueError": "other rows",
            "try:\n    X['x'] = X.x.astype(int)\nexcept ValueError:\n    pass": "error of one row for all",
            "total = 0\n" + loop("total += v; out.append(total)"): "reads `total`",
            "seen = False\n" + loop("if v > 99: seen = True\n    out.append(seen)"): "reads `seen`",
            "state = {}\n" + loop("if v > 99: state['seen'] = 1\n    out.append(len(state))"): "changes an object",
            loop("out.append(len(out))"): "results of other rows",
            loop("if v > 0: out.append(v)"): "only some rows",
            loop("out.append(v)\n    if v > 99: break"): "early",
            loop("out.append(sum(1 for u in X.y))"): "other rows",
            "for v in X.y: pass\nX['x'] = v": "reads `v`",
            "X['x'] = [f() for f in [lambda: v for v in X.y]]": "plain value",
            "X['x'] = ~X.member": "missing value turns into objects",
            "X['x'] = [isinstance(v, int) for v in X.visits]": "tests a type",
            "X.select_dtypes('int64')": "tests a type",
        }
        self.assert_refused(cases)

    def test_results_that_depend_on_the_versions_of_libraries_are_refused(self):
        cases = {
            "view = X.x\nX.loc[X.y > 0, 'x'] = 1\nX['x'] = view": "through another variable",
            "view = X.x\nview += 1": "changes an object",
            "matrix = X[['x', 'y']].values * 2\nviews = list(matrix)\nmatrix *= 2\n[view[0] for view in views]": "through another variable",
            "half = X.visits * 1\npairs = zip(half, X.y)\nhalf /= 2\nlist(pairs)": "through another variable",
            "(X.x > 0) / (X.y > 0)": "uses",
            "(X.x > 0) ** True": "uses",
            "X.x.clip(lower=np.nan)": "calls `X.x.clip`",
            "X[['small']].reindex(columns=['small', 'new'])": "one narrow type",
            "[(v != 'a') + (v != 'b') for v in X.x.values]": "uses",
            "X[['x', 'y']].max(axis=-1)": "calls",
            "X.x.fillna(0, inplace=True)": "pandas 3 ignores",
            "X.x[X.y > 0] = 1": "uses",
            "np.floor(np.log10(X.x))": "last bit",
            "[sum([r.x, r.y, 0.1]) for r in X.itertuples()]": "`sum` on floats",
            "np.column_stack([X.x for _ in range(8)]).sum(axis=1)": "more than 7 columns",
            "pd.cut(X.x, [0, 1, 7], labels=[0, 2]).astype(bool)": "astype",
            "X.visits.astype(str)": "text from a number",
            "np.log(X.small)": "in float32",
            "for v in X.x:\n    if v < 0: raise Declined(f'{v} is negative')": "quotes the row",
            "for v in X.x:\n    for limit in range(9):\n        if v > limit: pass": "more than 256 paths",
        }
        self.assert_refused(cases)


class Drawn(TracerTest):
    def test_each_function_is_refused_or_equals_python(self):
        compiled = 0
        for seed in SEEDS:
            source, is_forbidden = random_functions.features(seed)
            function = self.module(source).features
            with self.subTest(source.partition("X = X.copy()")[2], seed=seed), contextlib.suppress(Prevented):
                answer = traced(function)
                self.assertFalse(is_forbidden)
                self.assert_equals_python(function, answer, seed)
                compiled += 1
        self.assertGreater(compiled, len(SEEDS) / 2)


if __name__ == "__main__":
    unittest.main()
