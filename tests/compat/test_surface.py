"""Everything that scripts, dashboards and clients of the last release can name is still there: commands and flags, fields of
JSON answers, metrics, services and messages. A name that is removed on purpose leaves the surface, and gets a step in the changelog.

`STARLING_BIN=…/starling PYTHONPATH=.cache/interop:tests/support python3 tests/compat/test_surface.py --write FILE`
writes what a binary has. The surface in tests/released was written so by the release that it is called after.
"""

import json
import re
import subprocess
import sys
import unittest

import grpc
from google.protobuf import descriptor_pool
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from node import BINARY, MODELS, ROOT, Node, eventually

RELEASED = sorted((ROOT / "tests/released").glob("*.surface.json"))
IMAGE = {"inputs": [{"name": "pixels", "datatype": "FP32", "shape": [1, 64], "data": [0] * 64}]}
# Asked in JSON, of a node with one model that has answered.
QUESTIONS = [["status"], ["cluster", "status"], *(["get", kind] for kind in ("models", "routes", "nodes", "rollouts", "signals"))]
QUESTIONS += [["get", "versions", "digits"], ["get", "decisions", "digits"], ["describe", "model", "digits"], ["events"]]


def commands(path=()):
    """Flags by command, and those of all commands below it."""
    said = subprocess.run([BINARY, *path, "--help"], capture_output=True, text=True).stdout
    found = {" ".join(path): sorted(set(re.findall(r"^ {2,6}(?:-\w, )?(--[a-z][a-z-]+)", said, re.MULTILINE)))}
    listed = re.search(r"^Commands:\n((?:  .*\n|\n(?=  ))+)", said, re.MULTILINE)
    for name in re.findall(r"^  ([a-z][a-z-]*)(?:  |$)", listed[1] if listed else "", re.MULTILINE):
        if name != "help":
            found |= commands((*path, name))
    return found


def paths(answer, path=""):
    """Names of all fields, however deep."""
    if isinstance(answer, list):
        return {one for item in answer for one in paths(item, f"{path}[]")}
    if isinstance(answer, dict):
        below = {one for name, value in answer.items() for one in paths(value, f"{path}.{name}")}
        return below | {f"{path}.{name}" for name in answer}
    return set()


def answers(node):
    found = {}
    for question in QUESTIONS:
        try:
            found[" ".join(question)] = sorted(paths(json.loads(node.run(*question, "-o", "json"))))
        except (AssertionError, json.JSONDecodeError):
            found[" ".join(question)] = []
    return found


def contracts(node):
    """Methods of services, and numbers and types of fields."""
    found = {}
    with grpc.insecure_channel(node.grpc) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        pool = descriptor_pool.DescriptorPool(database)
        files = {pool.FindServiceByName(name).file.name for name in database.get_services() if not name.startswith("grpc.")}
        for name in files:
            file = pool.FindFileByName(name)
            for service in file.services_by_name.values():
                found[service.full_name] = sorted(f"{method.name}({method.input_type.full_name})" for method in service.methods)
            for message in file.message_types_by_name.values():
                found[message.full_name] = sorted(f"{field.number} {field.name} {field.type}" for field in message.fields)
    return found


def surface():
    node = Node()
    try:
        node.serve("digits", "v2", MODELS / "digits-v2.onnx")
        node.infer("digits", IMAGE)
        scrape = lambda: node.ask("GET", "/metrics", port="metrics")[2].decode()
        eventually("the leader has read the signals once", lambda: "starling_signal" in scrape())
        metrics = scrape()
        return {
            "commands": commands(),
            "answers": answers(node),
            "metrics": {"names": sorted(re.findall(r"^# TYPE (\S+ \S+)$", metrics, re.MULTILINE))},
            "contracts": contracts(node),
        }
    finally:
        node.stop()


class Surface(unittest.TestCase):
    def test_nothing_that_was_released_is_gone(self):
        self.assertTrue(RELEASED)
        now = surface()
        for file in RELEASED:
            for part, released in json.loads(file.read_text()).items():
                for name, had in released.items():
                    with self.subTest(release=file.name, part=part, name=name):
                        self.assertEqual([one for one in had if one not in now[part].get(name, [])], [])


if __name__ == "__main__":
    if sys.argv[1:2] == ["--write"]:
        with open(sys.argv[2], "w") as file:
            json.dump(surface(), file, indent=1, sort_keys=True)
            file.write("\n")
    else:
        unittest.main()
