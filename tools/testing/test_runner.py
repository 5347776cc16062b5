"""The test runner never reports a failed, crashed or skipped test as passed."""

import contextlib
import io
import os
import subprocess
import sys
import tempfile
import textwrap
import unittest
from pathlib import Path

import scheduler
from run_tests import Run
from suites import Counts, Suite, count_tests, outside_suites, python_suite

MIXED = """
    import unittest

    class Mixed(unittest.TestCase):
        def test_good(self):
            pass

        def test_bad(self):
            self.fail()

        @unittest.skip("on purpose")
        def test_skipped(self):
            pass
"""


class Runner(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def counts(self, *suites):
        return {result.name: result.counts for result in scheduler.run(list(suites), self.folder)}

    def test_failures_and_skips_of_a_python_suite_are_counted(self):
        path = self.folder / "test_mixed.py"
        path.write_text(textwrap.dedent(MIXED))
        self.assertEqual(self.counts(python_suite(path)), {"test_mixed": Counts(1, 1, 1)})
        self.assertEqual(self.counts(python_suite(path, "good")), {"test_mixed": Counts(1, 0, 0)})

    def test_each_test_of_an_outside_matrix_runs_once_and_an_import_error_is_a_failure(self):
        path = self.folder / "test_python_matrix.py"
        path.write_text(textwrap.dedent(MIXED).replace("test_bad", "test_good_not"))
        expected = {"good": Counts(1, 0, 0), "good_not": Counts(0, 1, 0)}
        self.assertEqual(
            self.counts(*outside_suites(path, "good")),
            {f"outside/test_python_matrix Mixed.test_{name}": counts for name, counts in expected.items()},
        )
        path.write_text("import a_package_that_is_missing")
        self.assertEqual(self.counts(*outside_suites(path, "")), {"outside/test_python_matrix": Counts(0, 1, 0)})

    def test_a_suite_that_crashes_after_its_summary_has_failed(self):
        crash = (
            "import os; print('test result: ok. 3 passed; 0 failed; 0 ignored', flush=True); os.kill(os.getpid(), 9)"
        )
        self.assertEqual(self.counts(Suite("crash", [sys.executable, "-c", crash])), {"crash": Counts(3, 1, 0)})

    def test_the_last_summary_counts_when_a_test_starts_its_own_executable(self):
        output = "test result: ok. 1 passed; 0 failed; 0 ignored\ntest result: FAILED. 7 passed; 2 failed; 1 ignored\n"
        self.assertEqual(count_tests(output, succeeded=False), Counts(7, 2, 1))

    def test_new_suites_start_first_and_then_the_longest(self):
        suites = [Suite(name, []) for name in ("short", "long", "new")]
        ordered = scheduler.longest_first(suites, {"short": 1, "long": 60})
        self.assertEqual([suite.name for suite in ordered], ["new", "long", "short"])

    def test_a_suite_that_runs_alone_gets_no_company_on_an_idle_machine(self):
        self.assertFalse(scheduler.has_room(running=1, running_max=1, idle_share=1.0))

    def test_at_most_one_cluster_test_runs_per_core(self):
        other = Suite("other", [])
        cluster = Suite("cluster", [], is_cluster=True)
        self.assertEqual(scheduler.next_suite([other, cluster], scheduler.CORES - 1), cluster)
        self.assertEqual(scheduler.next_suite([cluster, other], scheduler.CORES), other)
        self.assertIsNone(scheduler.next_suite([cluster], scheduler.CORES))

    def test_stress_draws_new_seeds_stops_at_the_first_failure_and_ends_its_loops(self):
        fails_third = Suite(
            "third", ["sh", "-c", 'echo $PROPTEST_RNG_SEED >>seeds; [ "$(wc -l <seeds)" -lt 3 ]'], self.folder
        )
        children = lambda: subprocess.run(["pgrep", "-P", str(os.getpid())], capture_output=True, check=False).stdout
        run = Run(is_stressed=True)

        def test():
            self.assertEqual(len(children().split()), scheduler.CORES)
            run.collect(scheduler.run([fails_third], self.folder))

        with contextlib.redirect_stdout(io.StringIO()) as output:
            run.repeat(test)
        seeds = set((self.folder / "seeds").read_text().split())
        self.assertEqual([result.counts.failed for result in run.results], [0, 0, 1])
        self.assertEqual([seed in output.getvalue() for seed in seeds], [True] * 3)
        self.assertEqual(children(), b"")
