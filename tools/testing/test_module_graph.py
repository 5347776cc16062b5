"""Modules do not import each other in a cycle, crates keep their borders, and the source keeps its style.

Test code counts for imports and dependencies, and not for the rules on the source's text.
"""

import functools
import re
import tempfile
import tomllib
import unittest
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCE_FOLDERS = ("actors", "libs", "node", "raft")
# Old Raft logs replay through this crate, so it is not rewritten for a rule of style.
DOMAIN = "libs/domain"
RUNNER = ROOT / "libs/engine/python/starling_runner"
TEST_FILE = re.compile(r"(/|_)tests(/|\.rs)|/(testing|test_server|test_states)\.rs")
TEST_MODULE = re.compile(r"\n(?:pub\(\w+\) )?mod tests \{")
COMMENT_OR_LITERAL = re.compile(r"""//[^\n]*|\bb?r(#*)".*?"\1|"(?:[^"\\]|\\.)*"|'\\?"'""", re.DOTALL)
# A signature ends on the first line that ends in a brace or a semicolon. rustfmt indents the closing brace like it.
FUNCTION = re.compile(r"^(?=( *)(?:\S+ )*?fn (\w+)((?:.*[^;{}\n]\n)*.*\{\n(?:.*\n)*?\1\}$))", re.MULTILINE)
FUNCTION_LINES_MAX = 100
Graph = dict[str, set[str]]


def imports(source: Path) -> Graph:
    """Maps each top-level module of a crate to the other top-level modules that it names."""
    modules = {path.stem for path in source.iterdir()} - {"lib", "main"}
    graph: Graph = defaultdict(set)
    for path in source.rglob("*.rs"):
        parts = path.relative_to(source).with_suffix("").parts
        depth = len(parts) - (parts[-1] == "mod")
        text = re.sub(r"^\s*//.*", "", path.read_text(), flags=re.MULTILINE)
        code, _, tests = text.partition("\nmod tests {")
        for part, levels in ((code, depth), (tests, depth + 1)):
            for paths in re.findall(rf"\b(?:crate::|(?:super::){{{levels}}})(\w+|\{{[^;]*)", part):
                # Of `{a::{x, y}, b}`, only `a` and `b` are top-level modules.
                while (flat := re.sub(r"::\{[^{}]*\}", "", paths)) != paths:
                    paths = flat
                graph[parts[0]] |= set(re.findall(r"(?:^|[{,])\s*(\w+)", paths)) & modules - {parts[0]}
    return graph


def cycles(graph: Graph) -> list[list[str]]:
    """Returns each group of modules that all depend on each other."""
    reach = {module: set(imported) for module, imported in graph.items()}
    for via, beyond in reach.items():
        for reached in reach.values():
            if via in reached:
                reached |= beyond
    groups = {tuple(sorted(other for other in reach[one] if one in reach.get(other, ()))) for one in reach}
    return sorted(list(group) for group in groups if group)


@functools.cache
def dependencies(folder: str) -> set[str]:
    """Returns the folders of all our crates that must be compiled for the tests of this one."""
    crates = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["dependencies"]
    manifest = tomllib.loads((ROOT / folder / "Cargo.toml").read_text())
    names = [*manifest["dependencies"], *manifest.get("dev-dependencies", ())]
    direct = {crates[name]["path"] for name in names if name.startswith("starling-")}
    return direct.union(*map(dependencies, direct))


def parts_of_node_in(folder: str) -> set[str]:
    return {one for one in dependencies(folder) if one.startswith("node")}


@functools.cache
def sources_in(folder: str) -> dict[str, str]:
    """Returns the code of each Rust file in a folder, apart from tests."""
    names = (str(path.relative_to(ROOT)) for path in (ROOT / folder).rglob("*.rs"))
    return {name: TEST_MODULE.split((ROOT / name).read_text())[0] for name in names if not TEST_FILE.search(name)}


def files_with(pattern: str, *folders: str) -> set[str]:
    """Returns the source files, apart from their tests, that match a regular expression."""
    return {name for folder in folders for name, code in sources_in(folder).items() if re.search(pattern, code)}


def function_lengths(code: str) -> list[tuple[str, int]]:
    """Returns the name of each function, and its lines from the signature to the closing brace."""
    code = COMMENT_OR_LITERAL.sub(lambda found: "_" + "\n_" * found[0].count("\n"), code)
    return [(name, rest.count("\n") + 1) for _, name, rest in FUNCTION.findall(code)]


def outdated_gates() -> set[str]:
    """Returns the names of the constants for feature levels that every cluster has reached before it accepts changes."""
    sources = (path.read_text() for folder in SOURCE_FOLDERS for path in (ROOT / folder).rglob("*.rs"))
    constant = r"const (\w+): (?:\w+::)*FeatureLevel =\s+(?:\w+::)*FeatureLevel::new\((\d+)\)"
    levels = [(name, int(level)) for text in sources for name, level in re.findall(constant, text)]
    runner = (path.read_text() for path in RUNNER.rglob("*.py"))
    levels += [(name, int(level)) for text in runner for name, level in re.findall(r"(\w+_SINCE) = (\d+)\n", text)]
    minimum = dict(levels)["FEATURE_LEVEL_MIN"]
    return {name for name, level in levels if name.endswith("_SINCE") and level <= minimum}


class ModuleGraph(unittest.TestCase):
    def test_the_source_has_no_packed_lets_no_constant_filters_and_no_functions_named_of(self) -> None:
        packed_let = r"let \((mut )?\w+(, (mut )?\w+)+\) =\s+\(([^();]|\([^();]*\))*,"
        for pattern in (packed_let, r"\.filter\(\|_\|", r"fn of\b"):
            self.assertEqual(files_with(pattern, *SOURCE_FOLDERS), set(), pattern)

    def test_quoting_and_shortening_are_written_once(self) -> None:
        strings = {"libs/strings/src/lib.rs"}
        csv_writers = {"libs/rows/src/source/text/round_trip.rs", "node/server/src/servers/rest/rows/csv.rs"}
        allowed = {
            re.escape(r"""replace('\'', "''")"""): strings,
            re.escape(r"""replace('"', "\"\"")"""): strings | csv_writers,
            re.escape(r"""r"'\''")"""): strings,
            r"char_indices\(\)\s*\.nth\(": set(),
            r"\{byte:02x\}": set(),
        }
        for pattern, files in allowed.items():
            with self.subTest(pattern):
                self.assertEqual(files_with(pattern, *SOURCE_FOLDERS) - set(sources_in(DOMAIN)), files)

    def test_no_enum_lists_its_variants_by_hand(self) -> None:
        self.assertEqual(files_with(r"const ALL: \[Self;", *SOURCE_FOLDERS), set())

    def test_no_function_has_over_100_lines(self) -> None:
        too_long = {
            f"{file}: {name} has {lines} lines"
            for folder in (*SOURCE_FOLDERS, "bench", "chaos", "fuzz", "jepsen", "proto")
            for file, code in sources_in(folder).items()
            if "/src/" in file and file not in sources_in(DOMAIN)
            for name, lines in function_lengths(code)
            if lines > FUNCTION_LINES_MAX
        }
        self.assertEqual(too_long, set())

    def test_a_function_is_measured_from_its_signature_to_its_closing_brace(self) -> None:
        code = """
trait Declared {
    fn without_body(&self) -> [u8; 2]; // Not counted.
    fn empty() {}
}

/// Calls fn documented() {
pub(in crate::a) async fn outer(
    bytes: [u8; 2],
) -> char {
    const fn inner() -> char {
        '"'
    }

    let json = r#"{"a": "
}
"#;
}
"""
        self.assertEqual(function_lengths(code), [("outer", 11), ("inner", 3)])

    def test_only_the_domain_has_gates_at_or_below_the_minimum_feature_level(self) -> None:
        gates = outdated_gates()
        # Removing a node is how a cluster below the minimum reaches it, so that gate stays.
        gates.remove("HANDOVER_SINCE")
        pattern = rf"\b({'|'.join(gates)})\b"
        rust = {name for name in files_with(pattern, *SOURCE_FOLDERS) if not name.startswith("libs/domain/")}
        python = {path.name for path in RUNNER.rglob("*.py") if re.search(pattern, path.read_text())}
        self.assertEqual(rust | python, set())

    def test_values_depend_on_no_other_crate_and_the_engine_not_on_the_cluster(self) -> None:
        for leaf in ("libs/disk", "libs/strings", "libs/tensors", "libs/timing"):
            self.assertEqual(dependencies(leaf), set(), leaf)
        self.assertEqual(
            dependencies("libs/engine"),
            {"libs/disk", "libs/domain", "proto", "libs/reason", "libs/strings", "libs/tensors", "libs/trees"},
        )
        self.assertEqual(dependencies("libs/rows"), {"libs/reason", "libs/strings", "libs/tensors", "libs/timing"})

    def test_the_inference_log_depends_on_tables_and_not_the_reverse(self) -> None:
        self.assertIn("libs/rows", dependencies("libs/inference-log"))
        self.assertNotIn("libs/inference-log", dependencies("libs/rows") | dependencies("libs/streams"))

    def test_no_use_case_imports_a_handler_or_makes_a_grpc_status(self) -> None:
        use_cases = ("node/server/src/releases/", "node/server/src/quality/", "node/server/src/stored_versions.rs")
        for use_case in use_cases:
            self.assertTrue((ROOT / use_case).exists(), use_case)

        found = files_with(r"\b(servers|Status)::", "node/server/src")
        self.assertEqual({name for name in found if name.startswith(use_cases)}, set())

    def test_no_worker_imports_the_command_line(self) -> None:
        self.assertEqual(parts_of_node_in("node/worker"), {"node/api"})
        self.assertEqual(parts_of_node_in("node/api"), set())
        self.assertEqual(files_with(r"\b(clap|indicatif)::", "node/worker"), set())

    def test_only_the_tensors_crate_and_the_adapters_convert_16_bit_floats(self) -> None:
        adapters = {
            "libs/engine/src/bundle/safetensors.rs",
            "libs/engine/src/tensor/columns_in.rs",
            "libs/engine/src/tensor/columns_out.rs",
            "libs/rows/src/database/pgvector.rs",
            "libs/rows/src/mapping/from_tensors.rs",
            "libs/rows/src/mapping/to_tensors.rs",
        }
        self.assertEqual(
            files_with(r"\bhalf::", "actors", "libs/engine", "libs/inference-log", "node", "libs/rows", "libs/streams"),
            adapters,
        )

    def test_the_public_functions_of_the_values_and_the_engine_return_no_strings_as_errors(self) -> None:
        self.assertEqual(
            files_with(r"pub (async )?fn [^{]*-> Result<[^{]*, String> \{", "libs/tensors", "libs/engine"), set()
        )

    def test_the_folders_of_the_control_plane_have_no_cycle(self) -> None:
        self.assertIn("automations", imports(ROOT / "actors/control/src")["catalog"])
        for crate in ("connectors", "control", "monitoring", "rollouts"):
            graph = imports(ROOT / "actors" / crate / "src")
            self.assertEqual([{one: graph[one] & set(group) for one in group} for group in cycles(graph)], [], crate)

    def test_the_serving_crate_has_no_cycle(self) -> None:
        graph = imports(ROOT / "actors/serving/src")
        self.assertIn("routing", graph["request"])
        self.assertEqual([{one: graph[one] & set(group) for one in group} for group in cycles(graph)], [])
        # An import of what the crate exports again would hide its module.
        self.assertEqual(files_with(r"\bcrate::(\{[^;]*?(?<!::)(?<!::\{)\b)?[A-Z]", "actors/serving/src"), set())

    def test_the_web_ui_depends_on_the_servers_and_not_the_reverse(self) -> None:
        self.assertEqual(parts_of_node_in("node/ui"), {"node/api", "node/server"})
        self.assertEqual(parts_of_node_in("node/server"), {"node/api"})

    def test_a_cycle_is_found_through_every_form_of_import(self) -> None:
        files = {
            "a/mod.rs": "use crate::{b::{d, x}, e};",
            "b/inner.rs": "use super::d; fn f() { super::super::c::g() }",
            "c.rs": "// crate::d\nmod tests {\n    use super::d;\n    use crate::a::X;\n}",
            "d.rs": "use crate::a;",
            "e.rs": "",
        }
        with tempfile.TemporaryDirectory() as folder:
            for name, text in files.items():
                Path(folder, name).parent.mkdir(exist_ok=True)
                Path(folder, name).write_text(text)
            self.assertEqual(cycles(imports(Path(folder))), [["a", "b", "c"]])
