"""Versions and specifiers mean what they mean to pip, whose library the runner cannot count on."""

import contextlib
import itertools
import unittest

from fake_node import RunnerTest
from packaging.specifiers import SpecifierSet
from starling_runner.environments import declared, specifiers

VERSIONS = ["1", "1.0", "1.4", "1.4.0", "1.4.2", "1.5", "1.10.1", "2.0.0"]


class Declarations(RunnerTest):
    def test_specifiers_select_what_they_select_in_packaging(self):
        clauses = [sign + bound for sign in ("==", "!=", "<", "<=", ">", ">=") for bound in VERSIONS]
        clauses += ["~=1.4", "~=1.4.1", "==1.*", "!=1.4.*", ">=1.4, <2"]
        for clause, version in itertools.product(clauses, VERSIONS):
            self.assertEqual(specifiers.satisfies(version, clause), version in SpecifierSet(clause), (version, clause))

    def test_the_first_file_that_names_a_python_decides(self):
        project = {"pyproject.toml": '[project]\nrequires-python = ">=3.10"\n'}
        for files, expected in [(project, ">=3.10"), ({**project, ".python-version": "# ours\n3.12.1"}, "==3.12.*")]:
            with contextlib.chdir(self.new_folder(files)):
                self.assertEqual(declared.python().specifier, expected)


if __name__ == "__main__":
    unittest.main()
