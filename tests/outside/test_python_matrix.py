"""Every cell of the matrix of Python models answers as its library does, or is refused by name.

MATRIX_SEED=7 runs only the few cells that cover each objective, format and kind of column once.
"""

import os
import unittest

import python_matrix
import stored_python


class Matrix(python_matrix.WarmNode):
    libraries = ("sklearn", "xgboost", "lightgbm", "catboost")

    def test_all_cells(self):
        seed = os.environ.get("MATRIX_SEED")
        self.check_cells(
            python_matrix.covering(self.libraries, int(seed)) if seed else python_matrix.cells(self.libraries)
        )

    def test_versions_of_an_earlier_release_load_and_are_corrected(self):
        stored_python.check(self, "4f25d02-boosters.tar.xz")


if __name__ == "__main__":
    unittest.main()
