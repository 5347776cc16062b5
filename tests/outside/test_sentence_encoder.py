"""A sentence encoder of Hugging Face answers in a node as PyTorch does in this process."""

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import numpy as np
from sentence_transformers import SentenceTransformer

from node import Node

CODE = """
from sentence_transformers import SentenceTransformer
encoder = SentenceTransformer("minilm")
sample = {"text": ["where is my parcel?", "cancel it"]}
independent_rows = True
def predict(inputs):
    return {"embedding": encoder.encode(list(inputs["text"]))}
"""
TEXTS = ["where is my parcel?", "Où est mon colis ?", ""]


class SentenceEncoderTest(unittest.TestCase):
    def test_its_vectors_are_those_of_pytorch(self):
        temporary = tempfile.TemporaryDirectory(prefix="starling-sentences-")
        self.addCleanup(temporary.cleanup)
        model = Path(temporary.name)
        encoder = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2", device="cpu")
        encoder.save(str(model / "minilm"))
        (model / "model.py").write_text(CODE)
        # The packages of the tests are there.
        with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
            node = Node()
        self.addCleanup(node.stop)
        node.serve("search", "v1", model)
        texts = {"name": "text", "datatype": "BYTES", "shape": [len(TEXTS)], "data": TEXTS}
        status, answer = node.infer("search", {"inputs": [texts]})
        self.assertEqual(status, 200, answer)
        [vectors] = answer["outputs"]
        expected = encoder.encode(TEXTS)
        self.assertEqual(vectors["shape"], list(expected.shape))
        np.testing.assert_allclose(np.reshape(vectors["data"], expected.shape), expected, atol=1e-6)


if __name__ == "__main__":
    unittest.main()
