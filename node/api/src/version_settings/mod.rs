//! A version's settings, declared once for the flags of `starling model push` and for manifests. The admin API
//! converts and checks them with the functions here.

pub mod facts;
mod limits;
mod live_options;
pub mod model_files;
pub mod option_keys;
mod options;
pub mod picked_classes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgAction, Args};
pub use limits::{SettingsRefused, check, check_new};
pub use live_options::LiveOptions;
pub use options::ModelOptions;
use schemars::JsonSchema;
use serde::Deserialize;
use starling_connectors::remotes::Remote;
use starling_domain::models;
use starling_proto::admin::{BatchingSettings, DeviceKind, InstanceMode, VersionSettings};
use starling_resources::duration;
use starling_resources::units::{format_bytes, parse_bytes};
use starling_rollouts::manifest::values::{Keyword, Micros, Size, Words};

/// The files and the settings of a version.
#[derive(Debug, Clone, Default, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[schemars(rename = "VersionForm")]
#[command(next_help_heading = "Version settings (fixed once pushed; different settings need a new label)")]
pub struct VersionSpec {
    /// The file or folder of the model, relative to this file; or a source such as mlflow:churn@champion
    #[arg(skip)]
    #[serde(default)]
    pub artifact: PathBuf,
    /// In place of an artifact: the service that serves this version, or the name of its `Remote` document
    #[arg(skip)]
    #[schemars(with = "Option<NamedOrDeclared>")]
    pub remote: Option<serde_json::Value>,
    /// Golden samples: JSON requests with their expected responses, run as a smoke test at every load
    #[arg(long, value_name = "FILE")]
    pub golden: Option<Vec<PathBuf>>,
    /// Example input rows as Parquet, CSV or JSON, for a Python model that has no signature, or a remote version
    #[arg(long, value_name = "FILE")]
    pub sample: Option<PathBuf>,
    /// The predictions made during training for the rows of the sample, as a table with a column
    /// `prediction`. A version that gives others is refused
    #[arg(long, value_name = "FILE")]
    pub sample_predictions: Option<PathBuf>,
    /// A note on the version, such as data=s3://lake/train; may be repeated. Notes never change, stay in the events
    /// for good, and are read by every role. An empty text removes an automatic note, such as `commit`
    #[arg(long, value_name = "NAME=TEXT", value_parser = note)]
    #[serde(skip)]
    note: Vec<(String, String)>,
    /// Notes on the version by name. They never change, stay in the events for good, and are read by every role. An
    /// empty text removes an automatic note, such as `commit`
    #[arg(skip)]
    notes: Option<BTreeMap<String, String>>,
    /// Replaces an automatic note. The Python client describes its complete sample with it
    #[arg(long, hide = true, value_name = "NAME=TEXT", value_parser = note)]
    #[serde(skip)]
    pub automatic_note: Vec<(String, String)>,
    /// How the model's files are interpreted
    #[command(flatten)]
    #[serde(default)]
    #[schemars(with = "Option<ModelOptions>")]
    pub options: ModelOptions,
    /// The engine for a tree model or a Python model. `native` also compiles your own code, and refuses a model that
    /// does not compile
    #[arg(skip)]
    engine: Option<Keyword<options::Engine>>,
    /// The fields of a row without names, in order: names for the columns of a matrix, or the model's inputs
    #[arg(skip)]
    columns: Option<Vec<String>>,
    /// All outputs of the version, each with the model's output that it maps to, such as `probabilities[2]`
    #[arg(skip)]
    outputs: Option<BTreeMap<String, options::OutputSource>>,
    #[command(flatten)]
    #[serde(default)]
    #[schemars(with = "Option<Batching>")]
    batching: Batching,
    /// Which threads run the model: local is every core that serves requests, dedicated is one thread per
    /// instance; default: auto, which measures the model when it is loaded
    #[arg(long, value_parser = keyword_parser::<InstanceMode>())]
    mode: Option<Keyword<InstanceMode>>,
    /// Kind of device that runs the model. A node without such a device cannot load it; default: any
    #[arg(long, value_parser = keyword_parser::<DeviceKind>())]
    device: Option<Keyword<DeviceKind>>,
    /// Instances per device, at most 64; default: two where they share one session (on the CPU, with
    /// more than one core), else one
    #[arg(long, value_name = "COUNT")]
    instances: Option<u32>,
    /// Intra-op threads per session, at most 256; default: one
    #[arg(long, value_name = "COUNT")]
    threads: Option<u32>,
    /// Let intra-op threads spin while they wait: costs cores, saves microseconds
    #[arg(long, action = ArgAction::SetTrue)]
    spinning: Option<bool>,
    /// Maximum number of queued requests; default: the node's max_queue
    #[arg(long, value_name = "COUNT")]
    max_queue: Option<u32>,
    /// How long a request without its own timeout may be queued, such as 250ms, at most a day; default: its
    /// deadline
    #[arg(long, value_name = "DURATION", value_parser = micros)]
    queue_timeout: Option<Micros>,
    /// Time limit for one model call, such as 10s; default: the node's max_run_time
    #[arg(long, value_name = "DURATION", value_parser = micros)]
    max_run_time: Option<Micros>,
    #[command(flatten)]
    #[serde(default)]
    #[schemars(with = "Option<Priorities>")]
    priorities: Priorities,
    /// Memory limit for each process of a Python model, such as 2GiB; default: no limit
    #[arg(long, value_name = "SIZE", value_parser = size)]
    max_memory: Option<Size>,
    /// Leave the starling_ parameters out of responses
    #[arg(long, action = ArgAction::SetTrue)]
    quiet: Option<bool>,
}

#[derive(JsonSchema)]
#[schemars(untagged, inline)]
#[expect(dead_code, reason = "only for the schema")]
enum NamedOrDeclared {
    Named(String),
    Declared(Box<Remote>),
}

#[derive(Debug, Clone, Default, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Batching {
    /// Maximum rows per batch, up to 65536. A value above 1 also declares that rows do not affect each other's
    /// predictions, which custom Python code needs to be batched; default: measured when the version is loaded
    #[arg(long, value_name = "ROWS")]
    max_batch: Option<u32>,
    /// How long a batch may wait for more rows, such as 500us or 2ms, at most 1s. This also declares that rows
    /// are independent; default: no waiting
    #[arg(long, value_name = "DURATION", value_parser = micros)]
    max_queue_delay: Option<Micros>,
    /// Turn dynamic batching off
    #[arg(long = "no-batching", action = ArgAction::SetTrue)]
    disabled: Option<bool>,
    /// Whether a request with more rows than a batch is split or rejected; refuse needs a maximum batch size;
    /// default: split
    #[arg(long, value_enum)]
    oversize: Option<Oversize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(inline)]
enum Oversize {
    Split,
    Refuse,
}

#[derive(Debug, Clone, Default, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Priorities {
    /// Priority classes, 1 the most urgent, at most 64; default: one class
    #[arg(long = "priority-levels", value_name = "COUNT")]
    levels: Option<u32>,
    /// Priority of requests that do not set one; default: the least urgent
    #[arg(long = "default-priority-level", value_name = "LEVEL")]
    default: Option<u32>,
}

fn micros(text: &str) -> Result<Micros, String> {
    duration::micros(text).map(Micros)
}

fn note(text: &str) -> Result<(String, String), &'static str> {
    let (name, text) = text.split_once('=').ok_or("write NAME=TEXT, such as data=s3://lake/train")?;
    Ok((name.to_owned(), text.to_owned()))
}

fn size(text: &str) -> Result<Size, String> {
    parse_bytes(text).map(Size).ok_or_else(|| format!("'{text}' is not a size such as 512MiB or 2GiB"))
}

fn keyword_parser<T: Words + Send + Sync>() -> impl TypedValueParser<Value = Keyword<T>> {
    PossibleValuesParser::new(T::WORDS.iter().map(|(keyword, _)| *keyword)).try_map(|text| {
        T::WORDS
            .iter()
            .find(|(keyword, _)| *keyword == text)
            .map(|(_, value)| Keyword(*value))
            .ok_or("unknown value")
    })
}

impl VersionSpec {
    /// Returns the settings in the form of the admin API, where zero means the default.
    pub fn settings(&self) -> VersionSettings {
        self.settings_over(VersionSettings::default())
    }

    /// Returns `base`, overridden by each setting that `self` specifies.
    pub fn settings_over(&self, base: VersionSettings) -> VersionSettings {
        let micros = |time: Option<Micros>, base: u64| time.map_or(base, |time| time.0);
        // clap reports an omitted flag as `Some(false)`, so that value must not override `base`.
        let is_on = |flag: Option<bool>, base: bool| flag == Some(true) || base;
        let batching = &self.batching;
        let base_batching = base.batching.unwrap_or_default();

        // Turning batching off discards the batching settings of `base`. Setting a batch size turns it back on.
        let base_batching =
            if batching.disabled == Some(true) { BatchingSettings::default() } else { base_batching };
        VersionSettings {
            batching: Some(BatchingSettings {
                max_batch: batching.max_batch.unwrap_or(base_batching.max_batch),
                max_queue_delay_us: micros(batching.max_queue_delay, base_batching.max_queue_delay_us),
                disabled: is_on(batching.disabled, base_batching.disabled && batching.max_batch.is_none()),
                refuse_oversize: batching
                    .oversize
                    .map_or(base_batching.refuse_oversize, |it| it == Oversize::Refuse),
            }),
            instances: self.instances.unwrap_or(base.instances),
            max_queue: self.max_queue.unwrap_or(base.max_queue),
            max_run_time_ms: self.max_run_time.map_or(base.max_run_time_ms, |time| time.0.div_ceil(1_000)),
            threads: self.threads.unwrap_or(base.threads),
            spinning: is_on(self.spinning, base.spinning),
            mode: self.mode.map_or(base.mode, |keyword| keyword.0.into()),
            device: self.device.map_or(base.device, |keyword| keyword.0.into()),
            priority_levels: self.priorities.levels.unwrap_or(base.priority_levels),
            default_priority_level: self.priorities.default.unwrap_or(base.default_priority_level),
            queue_timeout_us: micros(self.queue_timeout, base.queue_timeout_us),
            quiet: is_on(self.quiet, base.quiet),
            max_memory_bytes: self.max_memory.map_or(base.max_memory_bytes, |size| size.0),
        }
    }

    /// Returns the settings if the cluster would accept them for a new version.
    pub fn checked_settings(&self) -> Result<VersionSettings, SettingsRefused> {
        let settings = self.settings();
        check(&settings)?;
        check_new(&settings)?;
        Ok(settings)
    }

    /// Returns the options together with `engine`, `columns` and `outputs`, which a manifest has outside `options`.
    pub fn all_options(&self) -> ModelOptions {
        let mut options = self.options.clone();
        options.engine = options.engine.or(self.engine);
        options.columns = options.columns.or_else(|| self.columns.clone());
        options.outputs.extend(self.outputs.clone().into_iter().flatten());
        options
    }

    /// Returns the notes of the flags or the manifest, if the cluster would accept them.
    pub fn checked_notes(&self) -> Result<models::Notes, models::NoteError> {
        let mut notes = self.notes.clone().unwrap_or_default();
        notes.extend(self.note.iter().cloned());
        models::check_notes(&notes)?;
        Ok(notes)
    }

    /// Returns the settings for the model's compiled file, which already holds the sample and the steps.
    pub fn after_compilation(&self) -> Self {
        Self { sample: None, sample_predictions: None, options: self.options.without_steps(), ..self.clone() }
    }

    /// Whether the version consists of more than the model's own files.
    pub fn adds_files(&self) -> bool {
        self.golden.is_some()
            || self.sample.is_some()
            || self.sample_predictions.is_some()
            || !self.all_options().is_empty()
    }
}

/// Converts settings of the admin API to those of the replicated state.
pub fn to_stored(wire: VersionSettings) -> models::VersionSettings {
    let batching = wire.batching.unwrap_or_default();
    models::VersionSettings {
        max_batch: batching.max_batch,
        max_queue_delay_micros: batching.max_queue_delay_us,
        batching_disabled: batching.disabled,
        instances: wire.instances,
        max_queue: wire.max_queue,
        max_run_time_millis: wire.max_run_time_ms,
        threads: wire.threads,
        spinning: wire.spinning,
        mode: match wire.mode() {
            InstanceMode::Auto => models::InstanceMode::Auto,
            InstanceMode::Local => models::InstanceMode::Local,
            InstanceMode::Dedicated => models::InstanceMode::Dedicated,
        },
        device: match wire.device() {
            DeviceKind::Any => models::DeviceKind::Any,
            DeviceKind::Cpu => models::DeviceKind::Cpu,
            DeviceKind::Gpu => models::DeviceKind::Gpu,
        },
        oversize: if batching.refuse_oversize { models::Oversize::Refuse } else { models::Oversize::Split },
        priority_levels: wire.priority_levels,
        default_priority_level: wire.default_priority_level,
        queue_timeout_micros: wire.queue_timeout_us,
        quiet: wire.quiet,
        max_memory_bytes: Some(wire.max_memory_bytes).filter(|bytes| *bytes > 0),
    }
}

pub fn from_stored(settings: &models::VersionSettings) -> VersionSettings {
    VersionSettings {
        batching: Some(BatchingSettings {
            max_batch: settings.max_batch,
            max_queue_delay_us: settings.max_queue_delay_micros,
            disabled: settings.batching_disabled,
            refuse_oversize: settings.oversize == models::Oversize::Refuse,
        }),
        instances: settings.instances,
        max_queue: settings.max_queue,
        max_run_time_ms: settings.max_run_time_millis,
        threads: settings.threads,
        spinning: settings.spinning,
        mode: match settings.mode {
            models::InstanceMode::Auto => InstanceMode::Auto,
            models::InstanceMode::Local => InstanceMode::Local,
            models::InstanceMode::Dedicated => InstanceMode::Dedicated,
        }
        .into(),
        device: match settings.device {
            models::DeviceKind::Any => DeviceKind::Any,
            models::DeviceKind::Cpu => DeviceKind::Cpu,
            models::DeviceKind::Gpu => DeviceKind::Gpu,
        }
        .into(),
        priority_levels: settings.priority_levels,
        default_priority_level: settings.default_priority_level,
        queue_timeout_us: settings.queue_timeout_micros,
        quiet: settings.quiet,
        max_memory_bytes: settings.max_memory_bytes.unwrap_or_default(),
    }
}

/// Whether two versions have the same settings. Absent batching settings are equal to empty ones.
pub fn are_same(one: &VersionSettings, other: &VersionSettings) -> bool {
    let normalized = |settings: &VersionSettings| VersionSettings {
        batching: Some(settings.batching.unwrap_or_default()),
        ..*settings
    };
    normalized(one) == normalized(other)
}

/// Describes the settings that differ from the defaults, with the field names of a manifest:
/// `maxBatch 32, mode local`. Empty if none differ.
pub fn describe(settings: &VersionSettings) -> String {
    let batching = settings.batching.unwrap_or_default();
    let mut facts: Vec<String> = Vec::new();
    let mut fact = |differs: bool, text: String| {
        if differs {
            facts.push(text);
        }
    };
    let duration = duration::from_micros;
    fact(batching.max_batch > 0, format!("maxBatch {}", batching.max_batch));
    fact(batching.max_queue_delay_us > 0, format!("maxQueueDelay {}", duration(batching.max_queue_delay_us)));
    fact(batching.disabled, "no batching".to_owned());
    fact(batching.refuse_oversize, "oversize refuse".to_owned());
    fact(settings.mode() != InstanceMode::Auto, format!("mode {}", enum_word(settings.mode().as_str_name())));
    fact(
        settings.device() != DeviceKind::Any,
        format!("device {}", enum_word(settings.device().as_str_name())),
    );
    fact(settings.instances > 0, format!("instances {}", settings.instances));
    fact(settings.threads > 0, format!("threads {}", settings.threads));
    fact(settings.spinning, "spinning".to_owned());
    fact(settings.max_queue > 0, format!("maxQueue {}", settings.max_queue));
    fact(settings.queue_timeout_us > 0, format!("queueTimeout {}", duration(settings.queue_timeout_us)));
    fact(settings.max_run_time_ms > 0, format!("maxRunTime {}", duration(settings.max_run_time_ms * 1_000)));
    fact(settings.priority_levels > 0, format!("priorities {}", settings.priority_levels));
    fact(
        settings.default_priority_level > 0,
        format!("default priority {}", settings.default_priority_level),
    );
    fact(settings.max_memory_bytes > 0, format!("maxMemory {}", format_bytes(settings.max_memory_bytes)));
    fact(settings.quiet, "quiet".to_owned());
    facts.join(", ")
}

/// Converts `INSTANCE_MODE_LOCAL` to `local`.
fn enum_word(name: &str) -> String {
    name.rsplit('_').next().unwrap_or(name).to_lowercase()
}
