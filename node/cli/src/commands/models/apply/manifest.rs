//! Reads manifests from YAML and checks their values.

use std::path::Path;

use indexmap::IndexMap;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use starling_connectors::remotes::Remote;
use starling_control::catalog::KINDS;
use starling_domain::model_settings::{MODEL_SETTINGS, ModelSetting};
use starling_proto::admin::{RouteRule, RouteShadow, VersionSettings, WhenCutOff};
use starling_resources::document::{self, API_VERSION};
use starling_resources::percent::Percent;
use starling_resources::stored_form::setting_spec;
use starling_resources::{Document, FieldError, Kind};

use super::lines::LineIndex;
use super::reader::Parsed;
use super::rollout::{self, RolloutManifest};
use super::{CliError, model, raw_values};
use crate::arguments::text_input;
use crate::packing::artifact::LocalArtifact;

pub enum ParsedManifest {
    Model(ModelManifest),
    Rollout(Box<RolloutManifest>),
    /// A document that the Raft log stores as it is, such as an alert.
    Declared(Document),
}

/// The desired state of a model.
pub struct ModelManifest {
    pub name: String,
    /// False if the manifest leaves out `versions`, which is allowed only if the model already exists.
    pub lists_versions: bool,
    /// In the order of the file, in which they are uploaded.
    pub versions: Vec<DesiredVersion>,
    /// `None` leaves the weights as they are.
    pub route: Option<Vec<(String, Percent)>>,
    /// In the order in which they are tried. `None` leaves the rules of the route as they are.
    pub rules: Option<Vec<RouteRule>>,
    /// `None` leaves the shadows of the route as they are.
    pub shadows: Option<Vec<RouteShadow>>,
    /// `None` leaves the route's fence (atomic traffic switch) as it is.
    pub fence: Option<WhenCutOff>,
    /// Number of nodes that load the model; 0 for every node. `None` leaves the placement as it is.
    pub replicas: Option<u32>,
    /// Time without a request after which a version is unloaded; 0 for never. Ignored if `replicas` is `None`.
    pub idle_millis: u64,
}

pub struct DesiredVersion {
    pub label: String,
    pub artifact: LocalArtifact,
    pub settings: VersionSettings,
    pub notes: super::super::notes::PushNotes,
    /// Set until `artifact` has been fetched from its source.
    pub to_fetch: Option<Box<super::sources::PendingFetch>>,
}

/// Versions and weights in the order of the file, which JSON values do not keep.
#[derive(Deserialize)]
struct InOrder {
    spec: Option<SpecInOrder>,
}

#[derive(Default, Deserialize)]
struct SpecInOrder {
    #[serde(default)]
    versions: Option<IndexMap<String, IgnoredAny>>,
    #[serde(default)]
    route: Option<IndexMap<String, IgnoredAny>>,
}

/// Reads a file, all `.yaml` and `.yml` files of a folder in order of their names, or standard input (`-`).
pub fn read(path: &Path) -> Result<Vec<ParsedManifest>, CliError> {
    let cannot_read =
        |error: std::io::Error| CliError::Local(format!("{} cannot be read: {error}", path.display()));
    if path == Path::new("-") {
        let text = text_input::read(path)?;
        return parse(&text, Path::new("standard input"), Path::new("."));
    }
    if !path.is_dir() {
        let text = text_input::read(path)?;
        return parse(&text, path, path.parent().unwrap_or_else(|| Path::new(".")));
    }
    let mut files = Vec::new();
    for entry in std::fs::read_dir(path).map_err(cannot_read)? {
        let file = entry.map_err(cannot_read)?.path();
        let is_yaml = file.extension().is_some_and(|extension| extension == "yaml" || extension == "yml");
        if is_yaml && file.is_file() {
            files.push(file);
        }
    }
    files.sort();
    let mut manifests = Vec::new();
    for file in files {
        let text = text_input::read(&file)?;
        manifests.extend(parse(&text, &file, path)?);
    }
    Ok(manifests)
}

/// Paths of artifacts are relative to `folder`.
fn parse(text: &str, file: &Path, folder: &Path) -> Result<Vec<ParsedManifest>, CliError> {
    let invalid = |reason: String| CliError::Local(format!("{}: {reason}", file.display()));
    let cannot_parse = |error: &serde_saphyr::Error| invalid(describe(error));

    // All kinds are checked first. Otherwise a document of another kind would be reported for wrong fields.
    let mut documents = Vec::new();
    for source in split(text) {
        let document: Value = source.read().map_err(|error| cannot_parse(&error))?;
        if !document.is_null() {
            check_kind(&document).map_err(|error| invalid(source.with_line(&error)))?;
            documents.push((source, document));
        }
    }

    let mut manifests = Vec::with_capacity(documents.len());
    for (source, document) in documents {
        let invalid = |error: FieldError| invalid(source.with_line(&error));
        // `written` is the same document, with numbers and booleans as their source text.
        let written = raw_values::texts(&source.text, &document);
        match document.get("kind").and_then(Value::as_str) {
            Some("Model") => {}
            Some("Rollout") => {
                manifests.push(ParsedManifest::Rollout(Box::new(
                    rollout::read(&document, &written).map_err(invalid)?,
                )));
                continue;
            }
            _ => {
                manifests.push(ParsedManifest::Declared(
                    Document::read_as_written(document, &written, KINDS).map_err(invalid)?,
                ));
                continue;
            }
        }

        let mut model = model::read(&document, &written, folder).map_err(invalid)?;
        for setting in MODEL_SETTINGS {
            let declared = setting_resource(&model, setting, &document, &written).map_err(invalid)?;
            manifests.extend(declared.map(ParsedManifest::Declared));
        }

        for version in &model.versions {
            let declared = remote_of(&model.name, &version.label, &document, &written).map_err(invalid)?;
            manifests.extend(declared.map(ParsedManifest::Declared));
        }

        let InOrder { spec } = source.read().map_err(|error| cannot_parse(&error))?;
        let spec = spec.unwrap_or_default();
        let labels = spec.versions.unwrap_or_default();
        model.versions.sort_by_key(|version| labels.get_index_of(&version.label));
        if let Some((weights, in_order)) = model.route.as_mut().zip(spec.route) {
            weights.sort_by_key(|(version, _)| in_order.get_index_of(version));
        }
        manifests.push(ParsedManifest::Model(model));
    }

    Ok(manifests)
}

/// One document of a file, with the number of lines before it.
#[derive(Default)]
struct DocumentSource {
    lines_before: usize,
    text: String,
}

impl DocumentSource {
    /// After an error, parses the text again with padding, so that the error names the line in the file.
    fn read<T: DeserializeOwned>(&self) -> Result<T, serde_saphyr::Error> {
        serde_saphyr::from_str(&self.text).or_else(|_| serde_saphyr::from_str(&self.padded_to_line()))
    }

    /// Returns the text after as many empty lines as precede it in the file.
    fn padded_to_line(&self) -> String {
        "\n".repeat(self.lines_before) + &self.text
    }

    /// Describes an error, with the line in the file.
    fn with_line(&self, error: &FieldError) -> String {
        let text = self.padded_to_line();
        let first_line = 1 + text.lines().take_while(|line| line.trim().is_empty()).count() as u64;
        let line = LineIndex::new(&text).line(&error.path).unwrap_or(first_line);
        format!("line {line}: {error}")
    }
}

/// Splits a file into its documents.
fn split(text: &str) -> Vec<DocumentSource> {
    let mut documents = vec![DocumentSource::default()];
    for (number, line) in text.lines().enumerate() {
        let after_marker = line.strip_prefix("---").filter(|rest| rest.is_empty() || rest.starts_with(' '));
        if let Some(rest) = after_marker {
            // A line with `---` always begins a document, even inside a block of text.
            documents.push(DocumentSource { lines_before: number, text: format!("{rest}\n") });
        } else if let Some(document) = documents.last_mut() {
            document.text.push_str(line);
            document.text.push('\n');
        }
    }
    documents.retain(|document| !document.text.trim().is_empty());
    documents
}

fn check_kind(document: &Value) -> Parsed<()> {
    let known: Vec<&str> =
        ["Model", "Rollout"].into_iter().chain(KINDS.iter().map(|kind| kind.name)).collect();
    document::check_kind(document, &known).map(|_| ())
}

/// Returns the resource that stores a setting of the model, if the manifest has that field. `keepVersions` exempts the
/// manifest's versions from deletion, because the next `apply` would push them again.
fn setting_resource(
    model: &ModelManifest,
    setting: ModelSetting,
    document: &Value,
    written: &Value,
) -> Parsed<Option<Document>> {
    let ModelSetting { field, kind, wrapper } = setting;
    if document["spec"][field].is_null() {
        return Ok(None);
    }

    let listed = Vec::from_iter(model.versions.iter().map(|version| version.label.as_str()));
    let to_resource = |document: &Value| {
        let spec = setting_spec(setting, &document["spec"][field], &listed);
        serde_json::json!({ "apiVersion": API_VERSION, "kind": kind, "metadata": { "name": model.name }, "spec": spec })
    };
    let document =
        Document::read_as_written(to_resource(document), &to_resource(written), KINDS).map_err(|error| {
            let value_path = wrapper.map_or_else(|| "spec".to_owned(), |wrapper| format!("spec.{wrapper}"));
            let path = error.path.replacen(&value_path, &format!("spec.{field}"), 1);
            FieldError { path, ..error }
        })?;
    Ok(Some(document))
}

/// Returns the `remote` of a version (its external model server) as a resource, if it is defined inline.
fn remote_of(model: &str, label: &str, document: &Value, written: &Value) -> Parsed<Option<Document>> {
    let path = format!("spec.versions.{label}.remote");
    match &document["spec"]["versions"][label]["remote"] {
        Value::Null | Value::String(_) => return Ok(None),
        Value::Object(fields) if !fields.contains_key("model") => {}
        _ => {
            return Err(FieldError::new(
                path,
                "must be the name of a `Remote`, or its fields without `model`",
            ));
        }
    }
    let to_resource = |manifest: &Value| {
        let mut spec = manifest["spec"]["versions"][label]["remote"].as_object().cloned().unwrap_or_default();
        spec.insert("model".to_owned(), model.into());
        let name = model::name_of_remote(model, label);
        serde_json::json!({ "apiVersion": API_VERSION, "kind": Remote::NAME, "metadata": { "name": name }, "spec": spec })
    };
    let in_version = |error: FieldError| FieldError { path: error.path.replacen("spec", &path, 1), ..error };
    Document::read_as_written(to_resource(document), &to_resource(written), KINDS)
        .map(Some)
        .map_err(in_version)
}

fn describe(error: &serde_saphyr::Error) -> String {
    let error = error.without_snippet();
    if let serde_saphyr::Error::DuplicateMappingKey { key, location } = error {
        let key = key.as_deref().unwrap_or("a key");
        return format!("'{key}' appears twice, the second time at line {}", location.line());
    }
    error.to_string()
}

#[cfg(test)]
mod tests {
    use starling_domain::VersionRef;
    use starling_domain::rollouts::spec::Strategy;
    use starling_proto::admin::{BatchingSettings, DeviceKind, InstanceMode};

    use super::*;

    fn parse_with_artifact(text: &str) -> Result<Vec<ModelManifest>, String> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("a.onnx"), b"\x08\x08").unwrap();
        let manifests = parse(text, Path::new("m.yaml"), folder.path()).map_err(|error| error.to_string())?;
        let model = |manifest| match manifest {
            ParsedManifest::Model(manifest) => Some(manifest),
            ParsedManifest::Rollout(_) | ParsedManifest::Declared(_) => None,
        };
        Ok(manifests.into_iter().filter_map(model).collect())
    }

    fn refusal(text: &str) -> String {
        match parse_with_artifact(text) {
            Ok(_) => "accepted".to_owned(),
            Err(reason) => reason,
        }
    }

    #[test]
    fn a_complete_manifest_is_read_in_its_own_order() {
        let manifests = parse_with_artifact(
            "apiVersion: starling/v1\nkind: Model\nmetadata: { name: digits }\nspec:\n  versions:\n    \
             z: { artifact: ./a.onnx, batching: { maxBatch: 32, maxQueueDelay: 2ms }, instances: 2, maxRunTime: 10s }\n    \
             a: { artifact: ./a.onnx }\n  route: { z: 90%, a: 10 }\n  placement: { replicas: 2, idle: 1h }\n",
        )
        .unwrap();
        let manifest = &manifests[0];
        assert_eq!(manifest.name, "digits");
        assert_eq!((manifest.replicas, manifest.idle_millis), (Some(2), 3_600_000));
        let labels: Vec<&str> = manifest.versions.iter().map(|version| version.label.as_str()).collect();
        assert_eq!(labels, ["z", "a"]);
        let z = &manifest.versions[0];
        assert_eq!(z.artifact.sha256, "0b57459772db2f3f6986a135824545af8690c536a865454c3c664767dc2b73f0");
        let batching = z.settings.batching.unwrap();
        assert_eq!((batching.max_batch, batching.max_queue_delay_us), (32, 2_000));
        assert_eq!((z.settings.instances, z.settings.max_run_time_ms), (2, 10_000));
        let route = manifest.route.as_ref().unwrap();
        assert_eq!((route[0].1.ppm(), route[1].1.ppm()), (900_000, 100_000));
    }

    #[test]
    fn every_setting_of_a_version_can_be_written() {
        let manifests = parse_with_artifact(
            "apiVersion: starling/v1\nkind: Model\nmetadata: { name: digits }\nspec:\n  versions:\n    v1:\n      \
             artifact: ./a.onnx\n      batching: { maxBatch: 32, maxQueueDelay: 2ms, oversize: refuse }\n      \
             mode: local\n      device: cpu\n      instances: 2\n      threads: 3\n      spinning: true\n      \
             maxQueue: 7\n      queueTimeout: 250ms\n      maxRunTime: 10s\n      \
             priorities: { levels: 3, default: 2 }\n      maxMemory: 2GiB\n      quiet: true\n",
        )
        .unwrap();

        let expected = VersionSettings {
            batching: Some(BatchingSettings {
                max_batch: 32,
                max_queue_delay_us: 2_000,
                disabled: false,
                refuse_oversize: true,
            }),
            instances: 2,
            max_queue: 7,
            max_run_time_ms: 10_000,
            threads: 3,
            spinning: true,
            mode: InstanceMode::Local.into(),
            device: DeviceKind::Cpu.into(),
            priority_levels: 3,
            default_priority_level: 2,
            queue_timeout_us: 250_000,
            quiet: true,
            max_memory_bytes: 2 << 30,
        };
        assert_eq!(manifests[0].versions[0].settings, expected);
    }

    #[test]
    fn texts_are_taken_as_they_are_written_and_numbers_as_numbers() {
        let manifests = parse_with_artifact(
            "apiVersion: starling/v1\nkind: Model\nmetadata: { name: no }\nspec:\n  versions:\n    \
             1.10: { artifact: a.onnx, threads: 1_0, quiet: yes }\n  route: { 1.10: 100.0 }\n  rules:\n    \
             - { name: 2026.10, when: [{ parameter: country, in: [SE, NO, 7] }], version: 1.10 }\n",
        )
        .unwrap();
        let model = &manifests[0];
        let settings = &model.versions[0].settings;
        assert_eq!((model.name.as_str(), settings.threads, settings.quiet), ("no", 10, true));
        let rule = &model.rules.as_ref().unwrap()[0];
        assert_eq!((rule.name.as_str(), rule.version.as_str()), ("2026.10", "1.10"));
        let message = format!("{:?}", rule.when);
        assert!(message.contains(r#"["SE", "NO", "7"]"#), "{message}");
        let rollout = "apiVersion: starling/v1\nkind: Rollout\nmetadata: { name: r }\nspec: { model: no, to: 1.10, strategy: { shadow: {} } }\n";
        let read = parse(rollout, Path::new("m.yaml"), Path::new(".")).unwrap().remove(0);
        let to = |manifest: ParsedManifest| match manifest {
            ParsedManifest::Rollout(rollout) => match rollout.spec.strategy {
                Strategy::Shadow { to, .. } => to,
                _ => None,
            },
            _ => None,
        };
        assert_eq!(to(read), Some("1.10".parse::<VersionRef>().unwrap()));
    }

    #[test]
    fn weights_may_be_decimals() {
        let manifests = parse_with_artifact(
            "apiVersion: starling/v1\nkind: Model\nmetadata: { name: digits }\nspec:\n  versions:\n    \
             v1: { artifact: a.onnx }\n  route: { v3: 0.5, v1: 99.5 }\n",
        )
        .unwrap();
        let weights = manifests[0].route.as_ref().unwrap();
        let weights: Vec<(&str, u32)> =
            weights.iter().map(|(version, percent)| (version.as_str(), percent.ppm())).collect();
        assert_eq!(weights, [("v3", 5_000), ("v1", 995_000)]);
    }

    #[test]
    fn several_documents_are_several_models() {
        let one = "apiVersion: starling/v1\nkind: Model\nmetadata: { name: NAME }\nspec:\n  versions:\n    v1: { artifact: a.onnx }\n";
        let text = format!("{}---\n{}", one.replace("NAME", "a"), one.replace("NAME", "b"));
        let names: Vec<String> =
            parse_with_artifact(&text).unwrap().into_iter().map(|manifest| manifest.name).collect();
        assert_eq!(names, ["a", "b"]);
    }

    #[test]
    fn models_and_rollouts_may_stand_in_one_file_and_mistakes_keep_their_lines() {
        let model = "apiVersion: starling/v1\nkind: Model\nmetadata: { name: digits }\nspec:\n  versions:\n    v1: { artifact: a.onnx }\n";
        let rollout = "apiVersion: starling/v1\nkind: Rollout\nmetadata: { name: r }\nspec: { model: digits, to: v2, strategy: { shadow: {} } }\n";
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("a.onnx"), b"\x08\x08").unwrap();
        let text = format!("---\n{model}---\n{rollout}--- # the last\n{model}");
        let manifests = parse(&text, Path::new("m.yaml"), folder.path()).unwrap();
        let kinds: Vec<&str> = manifests
            .iter()
            .map(|manifest| match manifest {
                ParsedManifest::Model(_) => "model",
                ParsedManifest::Rollout(_) => "rollout",
                ParsedManifest::Declared(_) => "declared",
            })
            .collect();
        assert_eq!(kinds, ["model", "rollout", "model"]);
        let reason = refusal(&format!("{rollout}---\n{}", model.replace("artifact", "artifcat")));
        let expected = "m.yaml: line 11: spec.versions.v1.artifcat: is not known here";
        assert!(reason.starts_with(expected), "{reason}");
    }

    #[test]
    fn mistakes_are_named() {
        let with = |spec: &str| {
            format!("apiVersion: starling/v1\nkind: Model\nmetadata: {{ name: digits }}\nspec:\n{spec}")
        };
        let cases = [
            ("apiVersion: v1\nkind: Model\n", "line 1: apiVersion: is 'v1'"),
            ("kind: Model\n", "apiVersion: is missing; a manifest has `apiVersion: starling/v1`"),
            ("apiVersion: starling/v1\n", "kind: is missing; write one of Model, Rollout"),
            (&with("  versions: { v1: {} }\n"), "spec.versions.v1.artifact: is missing; write `artifact: "),
            (
                &with("  versions: { v1: { artefact: a.onnx } }\n"),
                "line 5: spec.versions.v1.artefact: `artefact` is now `artifact`",
            ),
            (&with("  keep: [id]\n"), "line 5: spec.keep: `keep` is now `passThrough`"),
            (&with("  keepVersions: 1\n"), "line 5: spec.keepVersions: is 1 and must be from 2 to 999"),
            (&with("  passThrough: [id, ID]\n"), "line 5: spec.passThrough[1]: 'ID' is there twice"),
            (&with("  factors: {}\n"), "line 5: spec.factors: `factors` is now `explanations`"),
            (&with("  capture: { for: 1d }\n"), "expected one of sample, drop, hash, key, retention, audit"),
            (
                &with("  capture: { keep: 1d, retention: 2d }\n"),
                "spec.capture: has both `retention` and `keep`",
            ),
            (
                "apiVersion: starling/v1\nkind: Rolout\n",
                "line 2: kind: is 'Rolout'; this binary knows Model, Rollout, Contact, Alert, Silence, Job, Token, Capture, Factors, Quality, Automation, Template, PassThrough, DriftReference, Lookup, Inputs, Remote, Ranking, VersionRetention, Envelope, Team, Env, MlServer; did you mean 'Rollout'?",
            ),
            (&with("  versions: { v1: { artifact: a.onnx } }\n  route: { v1: 90% }\n"), "sum to 90%"),
            (&with("  versions: { v1: { artifact: missing.onnx } }\n"), "missing.onnx cannot be read"),
            (
                &with("  versions: { v1: { artifact: a.onnx, batchin: {} } }\n"),
                "m.yaml: line 5: spec.versions.v1.batchin: is not",
            ),
            (&with("  versions: { v1: { artifact: a.onnx, batchin: {} } }\n"), "did you mean 'batching'?"),
            (&with("  versions: { v1: { artifact: a.onnx, mode: locl } }\n"), "did you mean 'local'?"),
            (
                &with("  versions: { v1: { artifact: a.onnx, priorities: { level: 3 } } }\n"),
                "did you mean 'levels'?",
            ),
            (
                &with("  versions: { v1: { artifact: a.onnx, priorities: { levels: 3, default: 4 } } }\n"),
                "spec.versions.v1: the default priority level is 4, of 3 levels",
            ),
            (&with("  versions: { 12: { artifact: a.onnx } }\n"), "digits only"),
            (
                &with("  versions: { v1: { artifact: a.onnx, maxRunTime: soon } }\n"),
                "spec.versions.v1.maxRunTime: 'soon' is not a duration",
            ),
            (&with("  versions: [a.onnx]\n"), "spec.versions: is a list and must be an object"),
            (&with("  versions: { v1: a.onnx }\n"), "spec.versions.v1: is 'a.onnx' and must be an object"),
            (
                &with("  versions: { v1: { artifact: a.onnx, instances: two } }\n"),
                "spec.versions.v1.instances: is 'two' and must be a whole number such as 1000",
            ),
            (
                &with("  versions: { v1: { artifact: a.onnx, batching: { maxQueueDelay: 2 } } }\n"),
                "spec.versions.v1.batching.maxQueueDelay: '2' is not a duration such as 500us, 2ms or 10s",
            ),
            (
                &with("  versions: { v1: { artifact: a.onnx } }\n  route: v1\n"),
                "spec.route: is 'v1' and must be an object",
            ),
            (
                &with("  versions: { v1: { artifact: a.onnx } }\n  route: { v1: all }\n"),
                "spec.route.v1: 'all' is not a percentage",
            ),
            (
                &with("  versions: { v1: { artifact: a.onnx } }\n  placement: 3\n"),
                "spec.placement: is 3 and must be an object",
            ),
        ];

        for (text, expected) in cases {
            let reason = refusal(text);
            assert!(reason.contains(expected), "{reason} should contain {expected}");
        }
    }
}
