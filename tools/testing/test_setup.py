"""The set-up of the tests uses what is installed, and shows why it has failed."""

import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

from processes import side_by_side
from suites import ROOT


class SetUp(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.chromium = self.folder / "shared/chromium/chromium"
        self.nginx = self.folder / "cache/debian/usr/sbin/nginx"
        self.install("apt-get", "echo E: the mirror is down >&2; exit 100")
        self.install("stub", "exit 1")

    def install(self, name, script):
        (self.folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.folder / name).chmod(0o755)

    def make(self, *arguments):
        command = ["make", f"SHARED={self.folder}/shared", f"CACHE={self.folder}/cache", *arguments]
        variables = {"PATH": f"{self.folder}:{os.environ['PATH']}", "BROWSERS": "absent stub working"}
        return subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)

    def assert_fails(self, target, message):
        done = self.make(target)
        self.assertNotEqual(done.returncode, 0)
        self.assertRegex(done.stderr, f"(?s){message}")

    def test_the_first_browser_that_works_is_used_for_as_long_as_it_is_installed(self):
        self.install("working", 'echo "got $1"')
        self.assertEqual(self.make(self.chromium).returncode, 0)
        self.assertEqual(subprocess.check_output([self.chromium, "a page"]), b"got a page\n")
        (self.folder / "working").unlink()
        self.assert_fails(self.chromium, "the mirror is down.*snap install chromium")

    def test_the_error_of_a_download_is_shown(self):
        self.assert_fails(self.nginx, "the mirror is down.*apt-get install nginx")

    def test_a_package_without_its_program_is_a_failure(self):
        self.install("apt-get", "echo 'Inst stub (1)'; touch nginx_1.deb")
        self.install("dpkg-deb", "mkdir -p usr/lib")
        self.assert_fails(self.nginx, "apt-get install nginx")
        self.assert_fails(self.chromium, "snap install chromium")

    def test_an_unknown_outside_part_lists_the_parts_and_every_folder_is_one(self):
        done = self.make("test-outside", "PART=nothing")
        self.assertNotEqual(done.returncode, 0)
        folders = {path.parent.name for path in ROOT.glob("tests/outside/*/test_*.py")}
        self.assertCountEqual(
            re.search(r"the parts are: (.*?)\.", done.stderr)[1].split(),
            [*folders, "all-cases", "fuzz", "newest", "seeds"],
        )

    def test_the_other_outside_parts_run_after_one_has_failed(self):
        self.install("sub-make", "echo $1; [ $1 != outside-deploy ]")
        done = self.make("test-outside", "MAKE=sub-make")
        self.assertNotEqual(done.returncode, 0)
        self.assertIn("outside-deploy\noutside-fuzz\n", done.stdout)
        self.assertIn("these parts have failed: deploy\n", done.stderr)

    def test_an_outside_part_or_suite_fetches_only_its_own_packages(self):
        for arguments, packages in [
            ("test-outside PART=scenarios", set()),
            (
                "test-outside PART=servers",
                {"outside", "triton", "bentoml", "litserve", "mlserver", "mlserver-runtimes"},
            ),
            ("check P=outside/test_random_functions", {"outside", "pandas3"}),
            ("check P=test_random_functions", {"outside", "pandas3"}),
            ("check P=outside/test_native", {"outside"}),
        ]:
            fetched = re.findall(r"python-packages.sh (\S+)", self.make("--dry-run", *arguments.split()).stdout)
            self.assertEqual(
                set(fetched), packages | {"interop", "uv", "stored-mlflow", "old-adbc", "onnx-extensions"}, arguments
            )

    def test_a_failed_set_up_ends_the_build_beside_it(self):
        with self.assertRaisesRegex(SystemExit, "the set-up failed"):
            side_by_side({"the build": ["sleep", "infinity"], "the set-up": ["false"]})
