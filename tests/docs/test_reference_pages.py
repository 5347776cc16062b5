"""The reference pages cover every metric, manifest field and administrative method."""

import json
import re
import subprocess
import unittest

from node import BINARY, ROOT

REFERENCE = ROOT / "docs/reference"
# The names of a Python package, a table, a view, two columns, an input and an option of protobuf.
NO_PARAMETERS = {
    "starling_runner",
    "starling_runs",
    "starling_source",
    "starling_parameters",
    "starling_replayed_row",
    "starling_default",
    "starling_sent",
}


def words_in_code(*pages):
    """Returns the words that these reference pages set in backticks."""
    text = "".join((REFERENCE / page).read_text() for page in pages)
    inline = re.findall(r"`([^`\n]+)`", re.sub(r"```.*?```", "", text, flags=re.DOTALL))
    return set(re.findall(r"\w+", " ".join(inline)))


def metrics_in_source():
    names = set()
    for folder in ("actors", "libs/engine/src", "node", "raft/src"):
        for path in (ROOT / folder).rglob("*.rs"):
            source = path.read_text().split("\nmod tests {")[0]
            if "prometheus::" in source and "test" not in str(path.relative_to(ROOT)):
                names.update(re.findall(r'"((?:starling|nv)_[a-z0-9_]+)"', source))
    # Triton's counters are written as text, from a table of their suffixes.
    triton = (ROOT / "node/server/src/servers/metrics/triton_names.rs").read_text().split("\nmod tests {")[0]
    names.update(f"nv_inference_{suffix}" for suffix in re.findall(r'\(\s*"([a-z_]+)",\s+"[A-Z]', triton))
    return names


def fields_in(schema):
    """Yields the name of every property anywhere in a JSON Schema."""
    if isinstance(schema, dict):
        yield from schema.get("properties", {})
        schema = list(schema.values())
    if isinstance(schema, list):
        for part in schema:
            yield from fields_in(part)


class Reference(unittest.TestCase):
    def test_the_table_of_reserved_parameters_has_every_constant(self):
        table = (ROOT / "libs/engine/src/parameters.rs").read_text()
        sources = (path for folder in ("actors", "libs", "node") for path in (ROOT / folder).rglob("*.rs"))
        constants = re.findall(
            r'const (\w+): &str = "((?:starling|mlflow)_\w+)"', "".join(path.read_text() for path in sources)
        )
        self.assertIn(("NULL_PARAMETER", "starling_null"), constants)
        lacking = {name for constant, name in constants if f'"{name}"' not in table and constant not in table}
        self.assertEqual({name for name in lacking if not name.endswith("_total")}, NO_PARAMETERS)

    def test_the_metrics_page_lists_exactly_the_metrics_that_the_source_defines(self):
        listed = {word for word in words_in_code("metrics.md") if re.fullmatch(r"(starling|nv)_\w*[a-z]", word)}
        self.assertEqual(listed, metrics_in_source())

    def test_every_manifest_field_is_documented(self):
        schema = json.loads(subprocess.run([BINARY, "schema"], capture_output=True, check=True).stdout)
        fields = set(fields_in(schema))
        self.assertIn("maxQueueDelay", fields)
        self.assertEqual(fields - words_in_code("manifests.md", "rollouts.md", "alert-signals.md"), set())

    def test_every_administrative_method_is_documented(self):
        protos = "".join(path.read_text() for path in (ROOT / "proto/protos/starling/admin/v1").glob("*.proto"))
        methods = set(re.findall(r"^\s*rpc (\w+)", protos, flags=re.MULTILINE))
        self.assertIn("PushVersion", methods)
        self.assertEqual(methods - words_in_code("api.md"), set())


if __name__ == "__main__":
    unittest.main()
