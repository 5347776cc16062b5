"""The runner reports whether an exception points to the request or to the process."""

import unittest

from fake_node import Refused, RunnerTest

MODEL = """
import concurrent.futures.process, os, sqlite3
sample = {"code": ["pass"]}
kept = []

class OperationalError(Exception):
    pass

def wrap(call, kind):
    try:
        call()
    except Exception as error:
        raise kind() from error

def fill(size):
    blocks = []
    try:
        while True:
            blocks.append(bytes(size))
    finally:
        blocks.pop()
        # Keeps malloc from shrinking its heap.
        kept.append(blocks.pop() if size < 1 << 20 else None)

def predict(rows):
    exec(rows["code"][0])
    return [1.0 for _ in rows["code"]]
"""


class Blame(RunnerTest):
    def assert_blames(self, cases, **order):
        process = self.load({"model.py": MODEL}, **order)
        for code, expected in cases:
            with self.subTest(code):
                self.assertRaises(Refused, process.predict, {"code": [code]})
                self.assertEqual(process.blame, expected)

    def test_only_a_lost_resource_is_blamed_on_the_process(self):
        self.assert_blames(
            [
                ("raise BrokenPipeError", "resource"),
                ("os.close(999)", "resource"),
                ("wrap(lambda: os.close(999), ValueError)", "resource"),
                ("raise concurrent.futures.process.BrokenProcessPool", "resource"),
                ("raise OperationalError", "resource"),
                ("wrap(lambda: sqlite3.connect(':memory:').execute('?'), OperationalError)", None),
                ("raise ConnectionRefusedError", None),
                ("raise TypeError", None),
                ("raise MemoryError", None),
                ("raise KeyError", "request"),
            ]
        )

    def test_only_memory_that_stays_after_the_call_is_a_leak(self):
        cases = [
            ("bytes(1 << 30)", None),
            ("fill(8 << 20)", None),
            ("fill(10_000)", None),
            ("kept.extend(bytes(10_000) for _ in range(24_000)); bytes(1 << 30)", "leak"),
        ]
        self.assert_blames(cases, max_memory_bytes=384 << 20, variables={"OPENBLAS_NUM_THREADS": "1"})


if __name__ == "__main__":
    unittest.main()
