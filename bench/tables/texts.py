"""Makes vectors of the same texts with `starling run`, with a node and without Starling, in turns.

    make bench-texts        (QUICK=1: a fifth of the texts, one round)
"""

import http.client
import json
import random
import shutil
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow
import pyarrow.parquet
from compare import HERE, measure
from huggingface_hub import snapshot_download
from node import Node
from tokenizers import Tokenizer

REPOSITORY = "Xenova/all-MiniLM-L6-v2"
# Runs of a quantised model have one text, because texts that run together change each other's vectors.
GRAPHS = {"FP32": ("model.onnx", 512), "quantised": ("model_quantized.onnx", 0)}
WORDS_MIN, WORDS_MAX = 3, 120
CLIENTS = 16


def make_texts(tokenizer, count):
    chance = random.Random(1)
    words = sorted(word for word in tokenizer.get_vocab() if word.isalpha() and word.isascii() and len(word) > 2)
    return [" ".join(chance.choices(words, k=chance.randint(WORDS_MIN, WORDS_MAX))) for _ in range(count)]


def seconds_served(node, model, texts):
    bodies = [{"model": model, "input": text, "encoding_format": "base64"} for text in texts]
    return seconds_of_requests(node, "/v1/embeddings", bodies)


def seconds_of_requests(node, path, bodies):
    """Each client sends its next request after the answer."""
    left = iter(bodies)

    def ask(_):
        connection = http.client.HTTPConnection(node.rest, timeout=60)
        for body in left:
            connection.request("POST", path, json.dumps(body))
            answer = connection.getresponse()
            said = answer.read()
            if answer.status != 200:
                raise SystemExit(said.decode())
        connection.close()

    begun = time.monotonic()
    with ThreadPoolExecutor(CLIENTS) as clients:
        list(clients.map(ask, range(CLIENTS)))
    return time.monotonic() - begun


def main(starling, is_quick):
    rounds, count = (1, 600) if is_quick else (3, 3_000)
    files = ["*.json", *(f"onnx/{file}" for file, _ in GRAPHS.values())]
    downloaded = Path(snapshot_download(REPOSITORY, allow_patterns=files))
    tokenizer = Tokenizer.from_file(str(downloaded / "tokenizer.json"))
    tokenizer.no_padding()
    texts = make_texts(tokenizer, count)
    with tempfile.TemporaryDirectory() as folder:
        folder = Path(folder)
        model = folder / "model"
        shutil.copytree(downloaded, model)
        (model / "starling.json").write_text('{"pooling": "mean"}')
        source, target, tokens = folder / "texts.parquet", folder / "vectors.parquet", folder / "tokens.json"
        pyarrow.parquet.write_table(pyarrow.table({"text": texts}), source)
        tokens.write_text(json.dumps([found.ids for found in tokenizer.encode_batch(texts)]))
        node = Node("--log-level", "error")
        try:
            print(f"{count:,} texts of {WORDS_MIN} to {WORDS_MAX} words; texts/s, and beside the bare sessions")
            for name, (file, tokens_per_run) in GRAPHS.items():
                graph = model / "onnx" / file
                node.serve(name, "v1", graph)
                python = [sys.executable, HERE / "embed.py"]
                run = [starling, "run", graph, "--from", source, "--to", target]
                sides = {
                    "bare sessions": lambda: measure([*python, "bare", graph, tokens, str(tokens_per_run)])[0],
                    "starling run": lambda: measure(run)[0],
                    "plain Python": lambda: measure([*python, "plain", graph, source, target])[0],
                    f"served, {CLIENTS} clients": lambda: seconds_served(node, name, texts),
                }
                seconds = {side: [] for side in sides}
                for _ in range(rounds):
                    for side, measured in sides.items():
                        target.unlink(missing_ok=True)
                        seconds[side].append(measured())
                for side, results in seconds.items():
                    beside = statistics.median(bare / own for bare, own in zip(seconds["bare sessions"], results))
                    print(f"{name:<10} {side:<20}{count / statistics.median(results):>8.1f}{beside:>8.2f}")
        finally:
            node.stop()


if __name__ == "__main__":
    main(sys.argv[1], "--quick" in sys.argv)
