"""Run a part of a Python suite: `part_of_suite.py only|except NAMES ARGUMENTS_OF_UNITTEST…`.

NAMES are classes, or tests as `Class.method`, with commas between them. unittest itself cannot leave tests out.
"""

import os
import sys
import unittest


class PartLoader(unittest.TestLoader):
    def __init__(self, names: set[str], runs_named: bool) -> None:
        super().__init__()
        self.names = names
        self.runs_named = runs_named
        self.unknown = set(names)

    def getTestCaseNames(self, testCaseClass: type[unittest.TestCase]) -> list[str]:
        chosen = []
        for method in super().getTestCaseNames(testCaseClass):
            matches = self.names & {testCaseClass.__name__, f"{testCaseClass.__name__}.{method}"}
            self.unknown -= matches
            if bool(matches) == self.runs_named:
                chosen.append(method)
        return chosen


def main() -> None:
    program, mode, names, *arguments = sys.argv
    # As with `python -m unittest`.
    sys.path[0] = os.getcwd()
    loader = PartLoader(set(names.split(",")), runs_named=mode == "only")
    result = unittest.main(None, argv=[program, *arguments], testLoader=loader, exit=False).result
    if not result.wasSuccessful():
        sys.exit(1)
    if loader.unknown:
        sys.exit(f"tools/testing/long.txt names tests that do not exist: {', '.join(sorted(loader.unknown))}")


if __name__ == "__main__":
    main()
