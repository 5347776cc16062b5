"""Make the first inputs of each fuzz target, from this repository's fixtures and generators and from `seeds/`."""

import base64
import csv
import hashlib
import io
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import yaml
from google.protobuf.descriptor_pb2 import FileDescriptorProto

ROOT = Path(__file__).resolve().parent.parent
INPUT_BYTES_MAX = 64 << 10
# These follow `SIGNATURES` in src/requests.rs, and `SCHEMAS` and the readers in fuzz_targets/plain_json.rs.
SIGNATURES = 8
SCHEMAS = 12
READERS = 9
# For each data type, its size in bytes and its field of typed contents.
DATA_TYPES = {
    "BOOL": (1, "bool"),
    **{f"INT{bits}": (bits // 8, "int64" if bits == 64 else "int") for bits in (8, 16, 32, 64)},
    **{f"UINT{bits}": (bits // 8, "uint64" if bits == 64 else "uint") for bits in (8, 16, 32, 64)},
    **{f"FP{bits}": (bits // 8, f"fp{max(bits, 32)}") for bits in (16, 32, 64)},
    "BF16": (2, "fp32"),
    "BYTES": (4, "bytes"),
}


def files(pattern: str) -> list[bytes]:
    return [path.read_bytes() for path in sorted(ROOT.glob(pattern)) if path.is_file()]


def written_lines(name: str) -> list[bytes]:
    return (ROOT / "fuzz" / "seeds" / name).read_bytes().splitlines()


def released(pattern: str) -> Iterator[bytes]:
    """Yield the stored files of earlier releases whose names match."""
    for path in sorted(ROOT.glob("tests/released/**/*.tar.xz")):
        with tarfile.open(path) as archive:
            for member in archive:
                if re.search(pattern, member.name) and (file := archive.extractfile(member)):
                    yield file.read()


def released_objects(key: str) -> Iterator[dict[str, Any]]:
    """Yield the objects with this key from the answers of earlier releases."""
    pending = [json.loads(text) for text in released(r"expected\.json$")]
    while pending:
        value = pending.pop()
        if isinstance(value, dict) and key in value:
            yield value
        elif isinstance(value, dict | list):
            pending.extend(value.values() if isinstance(value, dict) else value)


def json_bodies() -> Iterator[bytes]:
    for answer in files("tests/e2e/protocols/triton-answers/*.txt"):
        yield from re.findall(rb"(?m)[\[{].*[\]}]$", answer)
    for key in ("body", "rows"):
        yield from (json.dumps(found[key]).encode() for found in released_objects(key))
    yield from written_lines("infer.jsonl") + written_lines("rows.jsonl")


def stored() -> Iterator[bytes]:
    for text in files("libs/domain/tests/golden/command-*.hex") + files("libs/domain/tests/golden/event-*.hex"):
        yield bytes.fromhex(text.decode())
    yield from (found["decision"].encode() for found in released_objects("decision"))


def compile_models(folder: Path) -> None:
    """Compile seeded pipelines and functions. Some of them do not compile, which is no fault."""
    import joblib
    import random_functions
    import random_pipelines

    for seed in range(10):
        for make in (random_pipelines.fitted, random_pipelines.fitted_kind):
            model, table = make(3 * seed)
            project = Path(tempfile.mkdtemp(dir=folder))
            joblib.dump(model, project / "model.joblib")
            table.to_parquet(project / "sample.parquet")
        project = Path(tempfile.mkdtemp(dir=folder))
        ending = 'predict = features\nsample = pd.read_parquet("sample.parquet")\n'
        (project / "model.py").write_text(random_functions.features(seed)[0] + ending)
        random_functions.table(random_functions.rows(seed, 8, odd_share=0)).to_parquet(project / "sample.parquet")

    environment = os.environ | {"STARLING_PYTHON_ENV": "PYTHONPATH"}
    for project in list(folder.iterdir()):
        command = [os.environ["STARLING_BIN"], "model", "compile", str(project), "-o", f"{project}.starling"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if not any(folder.glob("*.starling")):
        sys.exit(f"no model for the seeds of plan_file compiles; the last one gave: {done.stderr}")


def plans() -> Iterator[bytes]:
    """Yield the header, a zero byte and the data of each plan. The models are compiled only once."""
    folder = ROOT / "target" / "fuzz" / "compiled"
    if not folder.exists():
        unfinished = Path(tempfile.mkdtemp(dir=folder.parent))
        with warnings.catch_warnings(action="ignore"):
            compile_models(unfinished)
        unfinished.rename(folder)

    for compiled in [*files("target/fuzz/compiled/*.starling"), *released(r"\.starling$")]:
        # The plan is the last part. Both it and the file end with a checksum of 32 bytes.
        plan = compiled[compiled.index(b"STARPLAN") : -64]
        header_end = 16 + int.from_bytes(plan[12:16], "little")
        yield plan[16:header_end] + b"\0" + plan[header_end:]


def grpc_requests() -> Iterator[bytes]:
    from tritonclient.grpc.service_pb2 import ModelInferRequest

    for (datatype, (size, field)), shape in itertools.product(DATA_TYPES.items(), ([2], [1, 2])):
        for name, is_raw in itertools.product(("x", datatype), (True, False)):
            request = ModelInferRequest(id="7", outputs=[{"name": "label"}], parameters={"a": {"int64_param": 1}})
            tensor = request.inputs.add(name=name, datatype=datatype, shape=shape)
            if is_raw:
                request.raw_input_contents.append(bytes(2 * size))
            else:
                getattr(tensor.contents, f"{field}_contents").extend([b"a" if field == "bytes" else 1] * 2)
            yield from (bytes([signature]) + request.SerializeToString() for signature in range(SIGNATURES))


def bundles() -> Iterator[bytes]:
    yield from (file for file in released("/artefacts/sha256/") if file[257:262] == b"ustar")
    yield from released(r"\.safetensors$")
    for tar_format in (tarfile.GNU_FORMAT, tarfile.PAX_FORMAT):
        with tarfile.open(fileobj=(tar := io.BytesIO()), mode="w", format=tar_format) as archive:
            for name in ("MLmodel", "model.pkl", f"{'long/' * 30}größe.py"):
                archive.addfile(tarfile.TarInfo(name))
        yield tar.getvalue()[:4096]


def infer_bodies() -> Iterator[bytes]:
    bodies = [body.replace(b"<zero>", b"\0") for body in json_bodies() if b'"inputs"' in body]
    for datatype in DATA_TYPES:
        data = {"BOOL": [True, False], "BYTES": ["a", "é"]}.get(datatype, [1, 0])
        tensor = {"name": datatype, "datatype": datatype, "shape": [2], "data": data}
        bodies.append(json.dumps({"inputs": [tensor]}).encode())
    return (bytes([choice]) + body for choice in range(3 * SIGNATURES) for body in bodies)


def plain_bodies() -> Iterator[bytes]:
    part = '--b\r\nContent-Disposition: form-data; name="{}"{}\r\n\r\n{}\r\n'
    fields = part.format("age", "", 4) + part.format("amount", "", 1.5) + part.format("plan", "; filename=a", "pro")
    bodies = [*written_lines("rows.jsonl"), f"{fields}--b--\r\n".encode()]
    bodies += [b',age,amount,plan,id\r\n0,4,NA,"a ""b""\n",007\r\n', b"0,1\n1.5,\n", b'1\n\n""\n']
    choices = itertools.product(range(SCHEMAS), range(READERS))
    return (bytes(choice) + body for choice in choices for body in bodies)


def manifests() -> Iterator[bytes]:
    documents = list(released_objects("apiVersion"))
    pages = b"\n".join(files("docs/**/*.md"))
    for text in files("examples/**/*.yaml") + re.findall(rb"(?s)```yaml\n(apiVersion: starling.*?)```", pages):
        documents += yaml.safe_load_all(text)
    return (json.dumps(document, default=str).encode() for document in documents)


def text_tables() -> Iterator[bytes]:
    header = ["id", "Größe", "note", "day", "paid"]
    rows = [[1, "1.234,5", 'say "hi"', "2026-01-31", "true"], [2, "7,25", "two\nlines", "", "false"]]
    rows += [[3, "-0,5", "a;b|c", "2026-02-01", "true"], ["total", 1241, "", "", ""]]
    styles = itertools.product(",;\t|", ("", "Monthly report\n\n"), ("excel", "unix"))
    for (delimiter, title, dialect), encoding in itertools.product(styles, ("utf-8", "utf-16", "windows-1252")):
        csv.writer(text := io.StringIO(), dialect, delimiter=delimiter).writerows([header, *rows])
        yield (title + text.getvalue()).encode(encoding)
    yield from (b"1.5,2\n3,4e2\n5,?\n", b'a, b\n1, "x \\" y"\n', b'"x"\n"1",5\n"2",6\n')

    bodies = written_lines("rows.jsonl")
    yield from bodies
    yield from (b"\n".join(bodies[start : start + 3]) for start in range(len(bodies)))
    yield json.dumps([dict(zip(header, row, strict=True)) for row in rows], indent=2).encode()


def registry_messages() -> Iterator[bytes]:
    recorded = json.loads((ROOT / "tests/e2e/streams/schema-registry.json").read_text())
    avro = recorded["exchanges"][0]["response"]["json"]["schema"]
    avro_row, _, *protobuf_rows = (bytes.fromhex(message["hex"]) for message in recorded["messages"])
    nested = f'{{"type":"record","name":"Change","fields":[{{"name":"after","type":{avro}}}]}}'
    cases = [(0, avro, avro_row), (8, nested, avro_row)]
    for schema, message in (json.loads(line) for line in written_lines("avro.jsonl")):
        cases.append((0, json.dumps(schema), bytes(5) + bytes.fromhex(message)))

    # The recorded Protobuf schema imports another one, which the target has no place for.
    sources = [text.decode() for text in files("fuzz/seeds/*.proto")]
    field = {"name": "x", "number": 1, "label": "LABEL_OPTIONAL", "type": "TYPE_STRING"}
    file = FileDescriptorProto(syntax="proto3", message_type=[{"name": "M", "field": [field]}])
    compiled = base64.b64encode(file.SerializeToString()).decode()
    cases += [(flags, text, row) for flags in (1, 9) for text in [*sources, compiled] for row in protobuf_rows]
    for (flags, schema, message), more_flags in itertools.product(cases, (0, 2, 4)):
        yield bytes([flags | more_flags]) + schema.encode() + b"\0" + message


SOURCES: dict[str, Callable[[], Iterator[bytes] | list[bytes]]] = {
    "json": json_bodies,
    "tree_file": lambda: files("libs/trees/tests/releases/*/*"),
    "plan_file": plans,
    "stored": stored,
    "infer_grpc": grpc_requests,
    "onnx_file": lambda: files("tests/models/**/*.onnx"),
    "bundle": bundles,
    "infer_json": infer_bodies,
    "plain_json": plain_bodies,
    "manifest": manifests,
    "text_table": text_tables,
    "registry_message": registry_messages,
}


def write(target: str, parent: Path) -> Path:
    """Replace the folder of a target's seeds, and return it."""
    folder = parent / target
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    for seed in SOURCES[target]():
        if len(seed) <= INPUT_BYTES_MAX:
            (folder / hashlib.sha256(seed).hexdigest()[:16]).write_bytes(seed)
    return folder
