"""A push to a node is refused if the model needs undeclared files, or writes records that would be lost."""

import os
import shutil
import unittest

import lightgbm
import numpy as np
import onnx.parser
import pyarrow
import pytest
import xgboost
from fake_node import RunnerTest
from pyarrow import parquet

pytestmark = pytest.mark.long

PUSH = {"is_node": True}
STORED = {"is_node": True, "registered": {"inputs": [], "outputs": []}}
DATABASE = "db = sqlite3.connect('audit.db'); db.execute('create table t (x)')"
INSERT = "db.execute('insert into t values (1)')"


def code(at_import="", in_call="pass"):
    head = "import logging, os, sqlite3, sys, tempfile, uuid\nsample = [1.0]"
    return {"model.py": f"{head}\n{at_import}\ndef predict(rows):\n    {in_call}\n    return rows\n"}


class OutsideFiles(RunnerTest):
    libraries = ("logging", "sqlite3")

    def test_each_way_to_keep_records_in_the_working_copy_is_refused(self):
        for at_import, in_call in [
            ("logging.basicConfig(filename='audit.log')", "logging.error('x')"),
            ("log = open('audit.log', 'w')", "log.write('x')"),
            ("", "print('x', file=open('audit.log', 'a' if os.path.exists('audit.log') else 'w'))"),
            ("", "open(f'audit.{uuid.uuid4()}', 'w').write('x')"),
            (DATABASE, f"{INSERT}; db.commit()"),
            (f"{DATABASE}; db.execute('pragma journal_mode=wal')", f"{INSERT}; db.commit()"),
        ]:
            with self.subTest(at_import=at_import, in_call=in_call):
                self.assertRegex(self.refusal(code(at_import, in_call), version=PUSH), r"^it writes audit\.[\w-]+ for")

    def test_scratch_files_caches_and_writes_during_the_import_pass(self):
        database = DATABASE.replace("audit.db", f"{self.new_folder()}/audit.db")
        for at_import, in_call in [
            ("log = open('load.log', 'a'); log.write('x')", "pass"),
            ("", "open('scratch', 'w').write('x'); open('scratch', 'a').write('x')"),
            ("", "open('scratch', 'a').write('x'); os.remove('scratch')"),
            ("", "open('new', 'w').write('x'); os.replace('new', 'scratch')"),
            ("scratch = open('scratch', 'w')", "scratch.seek(0); scratch.write('x')"),
            ("", "tempfile.NamedTemporaryFile(delete=False).write(b'x')"),
            ("os.mkdir('cache')", "open(f'cache/{uuid.uuid4()}', 'w').write('x')"),
            (f"{DATABASE}; db.execute('pragma journal_mode=wal')", "db.execute('select * from t').fetchall()"),
            (database, f"{INSERT}; db.commit()"),
        ]:
            with self.subTest(at_import=at_import, in_call=in_call):
                self.assertEqual(self.load(code(at_import, in_call), version=PUSH).faults, "")

    def test_downloads_settings_and_declared_paths_pass_and_are_listed(self):
        names = [".keras/a", "hub/models--bert/a", "torch_cache/a", "nltk_data/a", ".netrc", "shared/a/b"]
        home = self.new_folder(dict.fromkeys([*names, "shared-2/cache.pkl"], "x"))
        variables = {"HOME": str(home), "PATH": f"{os.environ['PATH']}:{home}", "DATA": f"/nowhere:{home}/shared:/"}
        paths = [f"{home}/{name}" for name in [*names, "download"]]
        files = code(f"open({paths[-1]!r}, 'w').write('x')\nfor path in {paths}: open(path)")
        details = self.load(files, version=PUSH, variables=variables).details
        self.assertEqual([path for path in paths if path not in details], [])
        refusal = self.refusal(code(f"open('{home}/shared-2/cache.pkl')"), version=PUSH, variables=variables)
        self.assertIn(f"uses {home}/shared-2/cache.pkl, which", refusal)

    def test_a_stored_version_has_faults_and_a_local_command_warns(self):
        outside = self.new_folder({"rules.py": ""})
        files = code(f"sys.path.append('{outside}'); import rules", "open('audit.log', 'a').write('x')")
        expected = rf"(?s)uses {outside}/rules.py.*MODEL_FILES: \"{outside}\".*writes audit.log"
        self.assertRegex(self.load(files, version=STORED).faults, expected)
        self.assertRegex(self.load(files).faults, expected)


class FilesOpenedInC(RunnerTest):
    def test_a_loaders_file_is_refused_until_it_is_in_the_folder(self):
        outside, rows = self.new_folder(), np.arange(40.0).reshape(20, 2)
        xgboost.XGBRegressor(n_estimators=1).fit(rows, rows[:, 0]).save_model(outside / "m.json")
        lightgbm.train({"verbose": -1}, lightgbm.Dataset(rows, rows[:, 0]), 1).save_model(outside / "m.txt")
        graph = '<ir_version: 8, opset_import: ["": 17]> g (float[N] x) => (float[N] y) { y = Identity(x) }'
        onnx.save(onnx.parser.parse_model(graph), outside / "m.onnx")
        parquet.write_table(pyarrow.table({"x": [1]}), outside / "m.parquet")
        loads = """
import lightgbm, onnxruntime, pathlib, xgboost
from pyarrow import parquet
xgboost.Booster(model_file=f"{folder}/m.json")
xgboost.XGBRegressor().load_model(pathlib.Path(folder, "n.json"))
lightgbm.Booster(model_file=f"{folder}/m.txt")
onnxruntime.InferenceSession(f"{folder}/m.onnx")
parquet.read_table(f"{folder}/m.parquet")
"""
        shutil.copy(outside / "m.json", outside / "n.json")
        files = {file.name: file.read_bytes() for file in outside.iterdir()}
        refusal = self.refusal(code(f"folder = '{outside}'{loads}"), version=PUSH)
        self.assertEqual([name for name in files if f"{outside}/{name}" not in refusal], [])

        is_wrapped = "rows = rows * 0 + ('starling_runner' in xgboost.Booster.load_model.__code__.co_filename)"
        model = self.load(code(f"folder = '.'{loads}", is_wrapped) | files, version=PUSH)
        self.assertEqual((model.faults, model.predict({"input": [1.0]})["output"].tolist()), ("", [0]))


if __name__ == "__main__":
    unittest.main()
