//! A node's settings for running Python models.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use starling_domain::Version;

use super::model_env::ModelEnv;
use crate::batching::declared_batching::declared_rows;
use crate::devices::Device;
use crate::json_outputs::OutputForms;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PythonSettings {
    /// The program `python3`.
    pub interpreter: PathBuf,
    /// Names of the node's environment variables that models may read.
    pub variables: Vec<String>,
    /// The variables of the model that is opened. They replace those of the node.
    #[serde(default)]
    pub env: ModelEnv,
    /// Folder for environments with the packages of a `requirements.txt`. `None` if the interpreter must
    /// have the packages already.
    pub environments: Option<PathBuf>,
    /// An installation fails rather than leave less than this free on the disk of the environments.
    #[serde(default)]
    pub kept_free_bytes: u64,
    /// Folder for the byte code of packages that were installed without it; `None` if there is no persistent
    /// one.
    pub byte_code: Option<PathBuf>,
    /// Folder for the cache of compiled models; `None` if each load compiles again.
    #[serde(default)]
    pub plans: Option<PathBuf>,
    /// Devices in order of preference. A GPU needs only its driver.
    pub devices: Vec<Device>,
    /// Memory for the data of each process, unless the version sets it; `None` for no limit.
    pub max_memory_bytes: Option<u64>,
    /// Maximum number of rows in one call that the version declares, if it is run outside a node; `None` if it
    /// declares none.
    #[serde(default)]
    pub declared_rows: Option<u32>,
    /// The stored packages of the version that is opened, with one `name==version` on each line.
    #[serde(default)]
    pub packages: Option<String>,
    #[serde(default)]
    pub output_forms: OutputForms,
    /// Applies to a stored version without `packages` that does not load in the environment that its files
    /// describe. If true, the load fails. Otherwise the version gets the environment that the first releases gave
    /// it.
    #[serde(default)]
    pub forbids_fallback: bool,
    /// Whether the model serves in a cluster, where different packages than the stored ones are an error.
    #[serde(default)]
    pub is_node: bool,
}

impl PythonSettings {
    /// Runs models on the CPU, with the packages and the byte code that the interpreter has.
    pub fn new(interpreter: PathBuf) -> Self {
        Self {
            interpreter,
            variables: Vec::new(),
            env: ModelEnv::default(),
            environments: None,
            kept_free_bytes: 0,
            byte_code: None,
            plans: None,
            devices: vec![Device::Cpu],
            max_memory_bytes: None,
            declared_rows: None,
            packages: None,
            output_forms: OutputForms::default(),
            forbids_fallback: false,
            is_node: false,
        }
    }

    /// Adds those settings of a version that also apply outside a node, such as in jobs.
    pub fn for_version(self, version: &Version, env: ModelEnv, forbids_fallback: bool) -> Self {
        let max_memory_bytes = version.settings.max_memory_bytes;
        let declared_rows = declared_rows(&version.settings);
        Self {
            env,
            max_memory_bytes,
            declared_rows,
            packages: version.packages.as_deref().map(str::to_owned),
            output_forms: OutputForms::from_version(version),
            forbids_fallback,
            ..self
        }
    }
}
