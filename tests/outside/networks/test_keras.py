"""The Python client pushes Keras models. This is a suite of its own, because TensorFlow needs other packages than PyTorch."""

import importlib
import os
import sys
import unittest
from unittest import mock

from node import BINARY, ROOT, Node, eventually

sys.path[:0] = [os.environ["KERAS_PACKAGES"], str(ROOT / "clients/python")]
keras = importlib.import_module("keras")
np = importlib.import_module("numpy")
pd = importlib.import_module("pandas")
starling = importlib.import_module("starling_client")
layers = keras.layers
RANDOM = np.random.default_rng(0)


def setUpModule():
    global node, cluster
    keras.utils.set_random_seed(0)
    path = os.pathsep.join([os.environ["KERAS_PACKAGES"], os.environ["PYTHONPATH"]])
    unittest.enterModuleContext(mock.patch.dict(os.environ, PYTHONPATH=path, STARLING_PYTHON_ENV="PYTHONPATH"))
    node = Node()
    unittest.addModuleCleanup(node.stop)
    eventually("the newest features are on", lambda: node.attempt("get", "envelopes").returncode == 0)
    cluster = starling.connect(node.grpc, binary=BINARY)


def dense(*first):
    return keras.Sequential([keras.Input([3]), *first, layers.Dense(8, "relu"), layers.Dropout(0.5), layers.Dense(2)])


def table(count):
    return pd.DataFrame(RANDOM.normal(size=(count, 3)), columns=list("cab")).astype({"a": int, "b": "float32"})


def ids_and_numbers(count):
    return {"x": RANDOM.normal(size=(count, 3)), "ids": RANDOM.integers(0, 9, (count, 5))}


class Keras(unittest.TestCase):
    def assert_equals_library(self, version, model, make_rows):
        for rows in map(make_rows, (1, 7, 64)):
            found = cluster.predict(version.model, rows, version=version.label)
            expected = model.predict(rows, verbose=0)
            for name, values in (expected if isinstance(expected, dict) else {"output": expected}).items():
                np.testing.assert_allclose(found[name].tolist(), values, atol=1e-4)

    def test_a_model_runs_in_python_unless_its_conversion_is_requested(self):
        model = dense()
        for engine in "onnxruntime", None, "onnxruntime":
            model.set_weights([weights * 0.9 for weights in model.get_weights()])
            version = cluster.release("dense", model, sample=table(60), engine=engine)
            self.assertEqual("equal to Keras" in version.engine, bool(engine))
            self.assertEqual('engine="onnxruntime"' in str(version.notes), not engine)
            self.assert_equals_library(version, model, table)
            if version.rollout:
                node.run("rollout", "abort", version.rollout)
                node.run("route", "set", "dense", f"{version.label}=100")

    def test_several_inputs_and_outputs_keep_their_names(self):
        inputs = {"ids": keras.Input([5], dtype="int32"), "x": keras.Input([3])}
        outputs = {"z": layers.LSTM(2)(layers.Embedding(9, 4)(inputs["ids"])), "a": dense()(inputs["x"])}
        model = keras.Model(inputs, outputs)
        for engine in "onnxruntime", "python":
            version = cluster.push(engine, model, sample=ids_and_numbers(20), engine=engine)
            self.assert_equals_library(version, model, ids_and_numbers)

    def test_a_list_of_outputs_is_not_taken_for_rows(self):
        x = keras.Input([3])
        model = keras.Model(x, [dense()(x), dense()(x)])
        rows = table(2)
        cluster.push("heads", model, sample=rows)
        found = cluster.predict("heads", rows)
        np.testing.assert_allclose([found.output_0.tolist(), found.output_1.tolist()], model.predict(rows), atol=1e-4)

    def test_a_model_takes_an_array_of_strings(self):
        vectorizer = layers.TextVectorization(vocabulary=["red", "cat"], output_sequence_length=2)
        model = keras.Sequential([keras.Input([1], dtype="string"), vectorizer])
        cluster.push("strings", model, sample=np.array(["red cat", "dog"], object))
        self.assertEqual(cluster.predict("strings", ["Cat é", "red"]).output.tolist(), [[3, 1], [2, 0]])

    def test_custom_code_is_not_converted(self):
        model = dense(layers.Lambda(lambda x: x * 2, name="doubles"))
        with self.assertRaisesRegex(starling.InvalidRequest, "'doubles' has custom code.* engine=\"python\""):
            cluster.push("custom", model, sample=table(9), engine="onnxruntime")


if __name__ == "__main__":
    unittest.main()
