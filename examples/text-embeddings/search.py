"""Prints the entry of vectors.parquet that is closest in meaning to a question."""

import argparse
import os

import numpy as np
import pyarrow.parquet
from openai import OpenAI


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("question")
    question = parser.parse_args().question

    url = os.environ.get("STARLING_URL", "http://localhost:8000")
    # A node on your own machine accepts any API key. Other nodes need a Starling token.
    client = OpenAI(base_url=f"{url}/v1", api_key="".join(os.environ.get("STARLING_TOKEN", "unused").split()))
    query = client.embeddings.create(model="search", input=[question]).data[0].embedding

    entries = pyarrow.parquet.read_table("vectors.parquet").to_pydict()
    # The vectors have length 1, so the dot product is the cosine similarity.
    similarities = np.array(entries["embedding"]) @ np.array(query)
    best = int(similarities.argmax())
    print(f"{similarities[best]:.2f}  {entries['text'][best]}")


if __name__ == "__main__":
    main()
