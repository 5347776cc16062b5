"""Sends the customers in customers.csv to a model over REST, one per request, and counts who answered."""

import argparse
import csv
import itertools
import json
import os
import sys
import time
import urllib.error
import urllib.request
from collections import Counter
from typing import Any

FEATURES = ["tenure", "monthly_charges", "support_calls"]
# The predicted class has one name in the pickle and another in the ONNX models.
LABEL_OUTPUTS = ("label", "output_label")
TIMEOUT_SECONDS = 30


def post(url: str, body: dict[str, Any]) -> Any:
    headers = {"Content-Type": "application/json"}
    if token := "".join(os.environ.get("STARLING_TOKEN", "").split()):
        headers["Authorization"] = f"Bearer {token}"
    request = urllib.request.Request(url, json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
        return json.load(response)


def predict(options: argparse.Namespace, customer: dict[str, str]) -> str:
    """Requests one prediction, and returns the label of the version that made it."""
    inputs = [{"name": name, "datatype": "FP32", "shape": [1, 1], "data": [float(customer[name])]} for name in FEATURES]
    # Requests with the same routing key get the same version, as long as the traffic split stays the same.
    request = {"inputs": inputs, "parameters": {"routing_key": customer["customer_id"]}}
    response = post(f"{options.url}/v2/models/{options.model}/infer", request)
    if options.feedback:
        predicted = next(output["data"][0] for output in response["outputs"] if output["name"] in LABEL_OUTPUTS)
        prediction_id = response["parameters"]["starling_decision"]
        post(f"{options.url}/v1/feedback", {"decision": prediction_id, "flag": predicted == int(customer["churned"])})
    if options.labels:
        label = {"decision": response["parameters"]["starling_decision"], "label": customer["churned"]}
        post(f"{options.url}/v1/feedback", label | {"label_only": True})
    return str(response["parameters"]["starling_version"])


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--url",
        default=os.environ.get("STARLING_URL", "http://localhost:8000"),
        help="REST address of a node (default: $STARLING_URL, or http://localhost:8000)",
    )
    parser.add_argument("--model", default="churn", help="name of the model (default: churn)")
    parser.add_argument("--requests", type=int, default=500, help="number of requests to send (default: 500)")
    parser.add_argument("--rate", type=float, default=100, help="maximum requests per second (default: 100)")
    parser.add_argument("--feedback", action="store_true", help="report for each prediction whether it was correct")
    parser.add_argument("--labels", action="store_true", help="send the true outcome of each prediction as its label")
    options = parser.parse_args()
    if options.requests < 1 or not options.rate > 0:
        parser.error("--requests and --rate must be greater than 0")
    options.url = options.url.rstrip("/")
    return options


def main() -> None:
    options = parse_options()
    try:
        with open("customers.csv", newline="") as file:
            customers = list(csv.DictReader(file))
    except FileNotFoundError:
        sys.exit("customers.csv is missing: run `python train.py` first")

    outcomes: Counter[str] = Counter()
    first_error = None
    try:
        for customer in itertools.islice(itertools.cycle(customers), options.requests):
            next_request_at = time.monotonic() + 1 / options.rate
            try:
                outcomes[f"answered by {predict(options, customer)}"] += 1
            except urllib.error.HTTPError as error:
                outcomes[f"failed with HTTP {error.code}"] += 1
                first_error = first_error or error.read().decode(errors="replace")
            except OSError as error:
                sys.exit(f"cannot reach {options.url}: {error}")
            time.sleep(max(0, next_request_at - time.monotonic()))
    except KeyboardInterrupt:
        pass

    for outcome, count in sorted(outcomes.items()):
        print(f"{outcome}: {count}")
    if first_error:
        print(f"first error: {first_error}")


if __name__ == "__main__":
    main()
