//! The class labels that the outputs of a classifier represent. They are in the replicated state, so that they are
//! known while no node has the version loaded.

use serde::Serialize;

use crate::FeatureLevel;
use crate::codec::{Decode, Encode};

/// Feature level from which a version stores its classes, and options may name them.
pub const CLASSES_SINCE: FeatureLevel = FeatureLevel::new(18);
pub(super) const CLASSES_BYTES_MAX: usize = 256 << 10;

/// An output of a version that is a matrix of class scores, or one element of such a matrix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct OutputClasses {
    pub output: String,
    /// The model's own output from which it comes.
    pub source: String,
    /// The number of columns of the source; 0 if it is not known.
    pub width: u32,
    /// The class of each column. Empty if they have no names, or too long ones.
    pub classes: Vec<String>,
    /// The names come from the option `classes`. The model itself only numbers its classes.
    pub is_declared: bool,
    /// The responses name the columns too, so tables and streams get a column for each.
    pub is_in_responses: bool,
    pub pick: Option<Pick>,
}

/// The single column that an output selects from its source.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Pick {
    /// Counted from 0.
    pub column: u32,
    pub class: Option<String>,
    /// The option names the class, and not its position.
    pub is_by_name: bool,
}

impl OutputClasses {
    pub fn picked_class(&self) -> Option<&str> {
        self.pick.as_ref()?.class.as_deref()
    }

    /// Whether these classes are within the state's limits for one version.
    pub fn fit(all: &[Self]) -> bool {
        let bytes = |entry: &Self| {
            let names = [&*entry.output, &*entry.source, entry.picked_class().unwrap_or_default()];
            entry.classes.iter().map(String::as_str).chain(names).map(|name| name.len() + 1).sum::<usize>()
        };
        all.iter().map(bytes).sum::<usize>() <= CLASSES_BYTES_MAX
    }
}
