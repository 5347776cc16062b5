//! Hashes the files of a version's artifact, so that an unchanged model is recognized even if its sample (the file
//! with example input rows) has changed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use digest_io::IoWrapper;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use starling_engine::bundle::{GOLDEN_FOLDER, OPTIONS_FILE, is_bundle};
use starling_engine::{SAMPLE_TABLES, prediction_tables};

/// The first bytes of a JSON sample that declares its column types, as the Python client writes it.
const TYPED_JSON: &[u8] = br#"{"dtypes":"#;
const OPTIONS_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct ModelFiles {
    /// The SHA-256 of each file by its name. A lone file is stored under the empty name, since its name is irrelevant.
    digests: BTreeMap<String, Vec<u8>>,
    pub options: Map<String, Value>,
    /// The SHA-256 of the sample file, if it declares column types. Those types decide the numeric precision of the
    /// model's inputs, so they can change predictions without changing the signature.
    typed_sample: Option<Vec<u8>>,
}

impl ModelFiles {
    /// Hashes an artifact. If the folder `copy_sample_to` is given, copies the sample into it, and returns the sample's
    /// file name too. Blocking.
    pub fn read(artifact: &Path, copy_sample_to: Option<&Path>) -> io::Result<(Self, Option<String>)> {
        let mut files = Self::default();
        let mut sample = None;
        if !is_bundle(artifact).map_err(io::Error::other)? {
            files.digests.insert(String::new(), digest(File::open(artifact)?)?);
            return Ok((files, None));
        }

        for member in tar::Archive::new(File::open(artifact)?).entries_with_seek()? {
            let mut member = member?;
            let name = member.path()?.to_string_lossy().trim_start_matches("./").to_owned();
            if name == OPTIONS_FILE {
                let text = io::read_to_string(member.take(OPTIONS_BYTES_MAX))?;
                files.options = serde_json::from_str(text.trim_start_matches('\u{feff}'))?;
            } else if is_sample(&name) {
                // Peek at a JSON sample to see whether it has column types. `chain` then puts these bytes back.
                let mut start = Vec::new();
                if name.ends_with(".json") {
                    member.by_ref().take(TYPED_JSON.len() as u64).read_to_end(&mut start)?;
                }
                let has_types = start.starts_with(TYPED_JSON)
                    || [".parquet", ".arrow", ".feather"].iter().any(|ending| name.ends_with(ending));
                let mut member = start.as_slice().chain(member);
                if let Some(copy) = copy_sample_to.map(|folder| folder.join(&name)) {
                    io::copy(&mut member, &mut File::create(&copy)?)?;
                    files.typed_sample = has_types.then(|| digest(File::open(copy)?)).transpose()?;
                    sample = Some(name);
                } else {
                    files.typed_sample = has_types.then(|| digest(member)).transpose()?;
                }
            } else if member.header().entry_type().is_file() && !is_test_data(&name) {
                files.digests.insert(name, digest(member)?);
            }
        }

        if files.digests.len() == 1 {
            files.digests = files.digests.into_values().map(|digest| (String::new(), digest)).collect();
        }
        Ok((files, sample))
    }

    /// Whether both have the same model, whatever their options and samples.
    pub fn has_same_model_as(&self, other: &Self) -> bool {
        self.digests == other.digests
    }
}

pub fn is_sample(name: &str) -> bool {
    name == "sample.json" || SAMPLE_TABLES.contains(&name)
}

/// Whether the file is only used to test the model.
fn is_test_data(name: &str) -> bool {
    Path::new(name).starts_with(GOLDEN_FOLDER) || prediction_tables().any(|table| table == name)
}

fn digest(mut file: impl Read) -> io::Result<Vec<u8>> {
    let mut hasher = IoWrapper(Sha256::new());
    io::copy(&mut file, &mut hasher)?;
    Ok(hasher.0.finalize().to_vec())
}
