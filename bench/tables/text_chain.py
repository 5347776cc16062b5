"""Measure MiniLM before a logistic regression as steps, beside the embedder alone and a model.py with sentence-transformers."""

import argparse
import os
import statistics
import tempfile
from pathlib import Path

import joblib
import numpy as np
from sentence_transformers import SentenceTransformer
from sklearn.linear_model import LogisticRegression
from texts import CLIENTS, make_texts, seconds_of_requests

from node import Node

TARGETS = {"embedder": 0.88, "code": 1.45}
TRAINED_TEXTS = 32
CODE = """
import joblib
from sentence_transformers import SentenceTransformer
embedder = SentenceTransformer("embedder", device="cpu")
classifier = joblib.load("classifier.joblib")
sample = {"text": ["where is my parcel?", "cancel it"]}
independent_rows = True
def predict(rows):
    probabilities = classifier.predict_proba(embedder.encode(list(rows["text"])))
    return {"label": probabilities.argmax(axis=1), "probabilities": probabilities}
"""


def measure(node: Node, folder: Path, count: int, rounds: int) -> None:
    embedder = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2", device="cpu")
    embedder.save(str(folder / "embedder"), create_model_card=False)
    vectors = embedder.encode(make_texts(embedder.tokenizer, TRAINED_TEXTS))
    joblib.dump(LogisticRegression().fit(vectors, np.arange(TRAINED_TEXTS) % 4), folder / "classifier.joblib")
    (folder / "model.py").write_text(CODE)
    print(node.run("model", "push", "steps", folder / "embedder", folder / "classifier.joblib").splitlines()[-1])
    node.run("model", "push", "embedder", folder / "embedder")
    node.run("model", "push", "code", folder, "--instances", "2", limit_seconds=600)
    requests = [{"text": text} for text in make_texts(embedder.tokenizer, count)]
    # The first round is left out, because the second process may still be loading.
    _, *seconds = [
        {name: seconds_of_requests(node, f"/v1/models/{name}:predict", requests) for name in ("steps", *TARGETS)}
        for _ in range(1 + rounds)
    ]
    print(f"steps, {CLIENTS} clients: {count / statistics.median(one['steps'] for one in seconds):.1f} texts/s")
    for name, target in TARGETS.items():
        ratio = statistics.median(one[name] / one["steps"] for one in seconds)
        print(f"steps / {name}: {ratio:.2f} times (target {target})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="few texts, and one round")
    count, rounds = (64, 1) if parser.parse_args().quick else (1_000, 3)
    os.environ["STARLING_PYTHON_ENV"] = "PYTHONPATH"
    with tempfile.TemporaryDirectory() as folder:
        node = Node("--log-level", "error")
        try:
            measure(node, Path(folder), count, rounds)
        finally:
            node.stop()


if __name__ == "__main__":
    main()
