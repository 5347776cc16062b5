"""A version imports its own code, however the project is installed on the node, and names what comes from elsewhere."""

import os
import subprocess
import sys
import unittest
import venv

import pytest
from fake_node import RunnerTest

BUILD = '[build-system]\nrequires = ["setuptools"]\n[project]\nname = "acme"\nversion = "1"\n'


def model_importing(module):
    return f"import {module} as found\nsample = [1.0]\ndef predict(rows):\n    return [found.FACTOR for _ in rows]\n"


def project(factor, top, is_namespace=False):
    return {f"{top}acme/rules.py": f"FACTOR = {factor}\n"} | ({} if is_namespace else {f"{top}acme/__init__.py": ""})


class Imports(RunnerTest):
    def factor(self, model):
        return model.predict({"input": [1.0]})["output"][0]

    def installed(self, files, *options):
        """The working tree, and the arguments for an interpreter into which pip has installed it."""
        tree, environment = self.new_folder({"pyproject.toml": BUILD, **files}), self.new_folder()
        venv.create(environment, symlinks=True)
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-build-isolation", "--no-compile"]
        subprocess.run([*pip, "--prefix", environment, *options, tree], check=True, capture_output=True)
        return tree, {"python": environment / "bin/python", "variables": {"PYTHONPATH": ""}}

    @pytest.mark.long
    def test_the_version_goes_before_each_way_to_install_its_working_tree(self):
        # Setuptools adds `src/` by a `.pth` file, and a package at the top by an import hook.
        for top, is_namespace, options in [("src/", False, ["-e"]), ("", True, ["-e"]), ("src/", False, [])]:
            with self.subTest(top=top, options=options):
                tree, node = self.installed(project(9, top, is_namespace), *options)
                code = {"model.py": model_importing("acme.rules")}
                for own_top in ("src/", ""):
                    model = self.load(code | project(2, own_top, is_namespace), **node)
                    self.assertEqual((self.factor(model), model.faults), (2, ""))
                model = self.load(code, **node)
                self.assertEqual(self.factor(model), 9)
                self.assertRegex(model.faults if options else model.details, rf"(uses|a copy of) {tree}")

    def test_a_child_process_imports_the_version_too(self):
        _, node = self.installed(project(9, "src/"), "-e")
        code = (
            "import subprocess, sys\nsample = [1.0]\n"
            "child = f'import sys; sys.path = {sys.path}; import acme.rules; print(acme.rules.FACTOR)'\n"
            "predict = lambda rows: [int(subprocess.check_output([sys.executable, '-c', child]))]\n"
        )
        self.assertEqual(self.factor(self.load({"model.py": code, **project(2, "src/")}, **node)), 2)

    def test_a_namespace_joins_the_version_with_the_outside(self):
        outside = self.new_folder({"acme/rules.py": "FACTOR = 9", "acme/shared.py": "OFFSET = 10"})
        files = {"src/acme/rules.py": "from . import shared\nFACTOR = 2 + shared.OFFSET"}
        model = self.load({"model.py": model_importing("acme.rules"), **files}, variables={"PYTHONPATH": str(outside)})
        self.assertEqual(self.factor(model), 12)
        self.assertIn(f"uses {outside}/acme/shared.py, which is not", model.details)

    def test_files_in_src_hide_neither_a_library_nor_a_module_from_outside(self):
        outside = self.new_folder({"data.py": "FACTOR = 9"})
        hiding = {f"src/{name}.py": "raise SystemExit" for name in ("csv", "yaml", "faulthandler", "six")}
        code = "import csv, faulthandler, six, yaml\n" + model_importing("data")
        variables = {"PYTHONPATH": os.pathsep.join(filter(None, [str(outside), os.environ.get("PYTHONPATH")]))}
        model = self.load({"model.py": code, "src/data/rows.csv": "", **hiding}, variables=variables)
        self.assertEqual(self.factor(model), 9)
        self.assertEqual(model.details, f"The model uses {outside}/data.py, which is not in the version.")

    def test_a_folder_at_the_top_goes_before_src_unless_it_has_no_code(self):
        code, of_src = {"model.py": model_importing("acme.rules")}, project(3, "src/")
        self.assertEqual(self.factor(self.load(code | of_src | project(2, "", is_namespace=True))), 2)
        self.assertEqual(self.factor(self.load(code | of_src | {"acme/rows.csv": ""})), 3)

    @pytest.mark.long
    def test_a_model_that_puts_src_first_itself_keeps_that_order(self):
        first = (
            "import os, sys\nif os.path.abspath('src') not in sys.path: sys.path.insert(0, os.path.abspath('src'))\n"
        )
        files = {"model.py": first + model_importing("six"), "src/six.py": "FACTOR = 2"}
        self.assertEqual(self.factor(self.load(files)), 2)

    @pytest.mark.long
    def test_a_package_of_conda_is_a_release_although_it_names_its_build_folder(self):
        files = {"rules.py": "FACTOR = 9", "rules-1.dist-info/RECORD": "rules.py,,\n"}
        files["rules-1.dist-info/direct_url.json"] = '{"dir_info": {}, "url": "file:///build/work"}'
        for installer, is_named in [("conda", False), ("pip", True)]:
            variables = {"PYTHONPATH": str(self.new_folder({**files, "rules-1.dist-info/INSTALLER": installer}))}
            model = self.load({"model.py": model_importing("rules")}, variables=variables)
            self.assertEqual("a copy of /build/work" in model.details, is_named)


if __name__ == "__main__":
    unittest.main()
