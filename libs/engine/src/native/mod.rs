//! The native engine: runs XGBoost and LightGBM files, ONNX graphs that are only a tree ensemble, and the plans that
//! Python exports, with the crate `trees`. A model that it does not cover stays with Python or ONNX Runtime.
//! It is also called the tree engine. A booster file is a model file of XGBoost or LightGBM.

mod booster;
pub(crate) mod calls;
mod categories;
pub(crate) mod compiled;
pub(crate) mod compiled_file;
mod coverage;
mod model;
mod near_scores;
pub(crate) mod onnx;

#[cfg(fuzzing)]
pub mod fuzzing {
    /// The tree ensembles of an ONNX file, for a model with this many input columns.
    pub fn ensembles(file: &std::path::Path, columns: usize) -> Vec<starling_trees::Ensemble> {
        let nodes = crate::onnx::onnx_messages::graph_of(file).unwrap_or_default().node;
        let columns = Vec::from_iter(0..columns);
        nodes.iter().filter_map(|node| super::onnx::operator::read(node, &columns)).collect()
    }
}
mod plan_cache;
mod plan_scoring;
mod session;
mod test_rows;
mod test_texts;
mod typical_row;

use std::path::Path;

pub(crate) use booster::read_booster;
pub(crate) use categories::CategoryCodes;
pub(super) use model::TreeModel;
pub(super) use session::TreeSession;
use starling_domain::Signature;
use starling_domain::models::DataType;
use starling_tensors::elements::{Elements, float};
use starling_trees::TreeError;

use super::bundle::{ModelKind, compiled_file_at};
use crate::bundle::options::read_option;
use crate::outputs::output_map;
use crate::python::EQUALS_TRAINING;
use crate::sessions::session::ModelSession;
use crate::tensor::columns_out::OutputColumn;
use crate::{EngineContext, LoadError};

/// The most by which a compiled model's floats may differ from Python's, in the sense of [`is_close`].
pub const TOLERANCE: f64 = 1e-6;
const NATIVE: &str = "native";

/// Returns the engine that the model's folder asks for. Blocking.
pub(super) fn requested_engine(path: &Path) -> Option<String> {
    read_option(path, "engine")?.as_str().map(str::to_owned)
}

/// Whether the model's folder has `engine: native`. Blocking.
pub fn is_required(path: &Path) -> bool {
    requested_engine(path).as_deref() == Some(NATIVE)
}

/// Refuses a new version with `engine: native` unless it runs in that engine. Blocking.
pub(super) fn check_required(
    runtime: &EngineContext,
    path: &Path,
    session: &ModelSession,
) -> Result<(), LoadError> {
    if !is_required(path) || runtime.registered().is_some() || runtime.tries_own_code() {
        return Ok(());
    }
    let session = session.python_part();
    if session.trees().is_some() {
        return Ok(());
    }
    let note =
        session.engine_note().map(|note| note.split(&format!("; {EQUALS_TRAINING}")).next().unwrap_or(note));
    let note = note.and_then(|note| note.split_once("because "));
    let reason = note.map_or("it is not a tree ensemble", |(_, reason)| reason);
    let other = if session.has_process() { "python" } else { "onnxruntime" };
    Err(format!("engine is 'native', and the model does not compile, because {reason}; change that, or use --engine {other}").into())
}

/// Refuses an `engine` that cannot run the model. Blocking.
pub(super) fn check_requested_engine(path: &Path, kind: ModelKind) -> Result<(), String> {
    let own = if kind == ModelKind::Python { "python" } else { "onnxruntime" };
    match requested_engine(path) {
        Some(engine) if engine == NATIVE && kind != ModelKind::Remote && !kind.is_chain() => Ok(()),
        Some(engine) if kind == ModelKind::Trees => {
            Err(format!("engine is '{engine}', and a compiled model runs only in the native engine"))
        }
        Some(engine) if kind.is_chain() => {
            Err(format!("engine is '{engine}', which among steps applies only to pickles"))
        }
        Some(engine) if kind == ModelKind::Remote => {
            Err(format!("engine is '{engine}', and a remote version has none"))
        }
        Some(engine) if engine != own => {
            Err(format!("engine is '{engine}', and this model runs only in '{own}'"))
        }
        _ => Ok(()),
    }
}

/// The error is the reason why the tree engine must leave the model alone.
fn check_is_wanted(path: &Path) -> Result<(), TreeError> {
    match requested_engine(path).filter(|engine| engine != NATIVE) {
        Some(engine) => Err(TreeError::Unsupported(format!("the version has engine: {engine}"))),
        None => Ok(()),
    }
}

/// Whether `path` is an XGBoost or LightGBM file, or a folder that has one and nothing that could be code. Blocking.
pub(super) fn is_booster_alone(path: &Path) -> bool {
    booster::BoosterFile::at(path).is_some_and(|file| file.check_is_alone(path).is_ok())
}

/// Compiles the XGBoost or LightGBM file at `path`, or returns `None` if it is no such file. `registered` is the
/// signature of a stored version, which is never refused as invalid. Blocking.
pub(super) fn open_booster(
    path: &Path,
    registered: Option<&Signature>,
) -> Option<Result<TreeModel, TreeError>> {
    let file = booster::BoosterFile::at(path)?;
    let engine_signature = registered.map(|registered| output_map::for_engine(path, registered));
    let model = check_is_wanted(path).and_then(|()| file.compile(path, engine_signature.as_deref()));
    Some(model.map_err(|error| match error {
        TreeError::Invalid(reason) if registered.is_some() => TreeError::Unsupported(reason),
        other => other,
    }))
}

/// Refuses a push of a booster file that the native engine may misread. During the push, that engine rejects such a
/// file, so Python inspects it. But the engine is lenient with stored versions, so nodes would later run the file
/// natively, with only a warning. Blocking.
pub(super) fn check_native_load(path: &Path, signature: &Signature) -> Result<(), String> {
    match open_booster(path, None) {
        Some(Err(doubt)) if matches!(open_booster(path, Some(signature)), Some(Ok(_))) => Err(format!(
            "the native engine may predict wrongly, because {doubt}; or push it with --engine python"
        )),
        _ => Ok(()),
    }
}

/// Opens the file of `starling model compile` that is at or in `path`. Blocking.
pub(super) fn open_compiled(path: &Path) -> Result<TreeModel, String> {
    let file = compiled_file_at(path).map_err(|error| error.to_string())?;
    let model = compiled_file::open(&file.ok_or("it is no longer a compiled model")?);
    model.map_err(|error| match error {
        TreeError::Invalid(reason) => {
            format!("the compiled model is corrupt: {reason}; compile or copy it again")
        }
        TreeError::Unsupported(reason) => {
            format!("the compiled model cannot be read: {reason}; compile it again with this release")
        }
    })
}

/// How closely a plan must match its library.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    /// Within [`TOLERANCE`], and with the same refusals.
    Close,
    /// The same bytes, apart from those of NaN. Only rows that the plan accepts count, with the types of the sample,
    /// because the library answers all others.
    Exact,
}

impl Comparison {
    fn holds(self, found: &OutputColumn, expected: &OutputColumn) -> bool {
        let is_nan = |raw: &[u8]| float(expected.data_type, raw).is_some_and(f64::is_nan);
        match self {
            Self::Close => agree(found, expected, TOLERANCE),
            Self::Exact => {
                all_pairs(found, expected, |ours, theirs| ours == theirs || is_nan(ours) && is_nan(theirs))
            }
        }
    }
}

/// Whether two engines give the same output.
fn agree(found: &OutputColumn, expected: &OutputColumn, tolerance: f64) -> bool {
    all_pairs(found, expected, |ours, theirs| is_close(expected.data_type, ours, theirs, tolerance))
}

fn all_pairs(found: &OutputColumn, expected: &OutputColumn, is_match: impl Fn(&[u8], &[u8]) -> bool) -> bool {
    let data_type = expected.data_type;
    let ours = Elements::new(data_type, &found.raw);
    let theirs = Elements::new(data_type, &expected.raw);
    found.shape == expected.shape
        && ours.len() == theirs.len()
        && ours.iter().zip(theirs.iter()).all(|(ours, theirs)| is_match(ours, theirs))
}

/// Compares two raw elements. Floats may differ by `tolerance`, relative to their size if that is above 1.
pub fn is_close(data_type: DataType, ours: &[u8], theirs: &[u8], tolerance: f64) -> bool {
    ours == theirs
        || float(data_type, ours).zip(float(data_type, theirs)).is_some_and(|(ours, theirs)| {
            let is_near = theirs.is_finite() && (ours - theirs).abs() <= tolerance * theirs.abs().max(1.0);
            is_near || ours.is_nan() && theirs.is_nan()
        })
}
