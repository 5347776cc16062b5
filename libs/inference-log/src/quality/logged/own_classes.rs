//! Reads the classes that a version is known to have for its score, and checks them against its predictions.
//! A version returns either one score for each class, or only the score of one picked class, such as `fraud`.
//! Predicted classes are dictionary-encoded, and the number of a class is its code.

use starling_statistics::quality::QualityQuery;

use super::classes::{ModelClasses, respelled, sorted};
use super::outputs::Predictions;
use crate::quality::plain;

pub(super) struct OwnClasses {
    classes: Vec<String>,
    /// Number of class scores before an element is picked.
    width: usize,
    /// If the version returns only one element of its class scores, the class of that element.
    pub picked: Option<String>,
    /// The name of each predicted class in the spelling of `classes`, by its number.
    pub predicted: Vec<String>,
}

impl OwnClasses {
    /// Returns `None` if the query lists the classes, or if the version predicts classes other than the known
    /// ones, for example because its last step renames them. `predicted` has the name of each predicted class
    /// by its number.
    pub(super) fn new(
        query: &QualityQuery,
        version: &str,
        predictions: &Predictions,
        predicted: &[String],
        labels: &[String],
    ) -> Option<Self> {
        if !query.classes.is_empty() {
            return None;
        }

        let known = query.version_classes.get(version)?;
        let known = known.iter().find(|it| it.output.eq_ignore_ascii_case(&predictions.score_name))?;
        let classes = Vec::from_iter(known.classes.iter().map(|class| plain(class)));
        let picked = known.picked.as_deref().map(plain);
        let mut predicted = predicted.to_vec();

        // If the labels use the declared names, a predicted index is replaced by the name of its class.
        if known.is_declared && respelled(labels, &classes).iter().any(|label| classes.contains(label)) {
            for class in &mut predicted {
                if let Ok(index) = class.parse::<usize>()
                    && let Some(name) = classes.get(index)
                {
                    class.clone_from(name);
                }
            }
        }

        let is_foreign =
            Vec::from_iter(predicted.iter().map(|class| !classes.is_empty() && !classes.contains(class)));
        let predicts_others =
            predictions.classes.iter().any(|class| is_foreign.get(usize::from(*class)) == Some(&true));
        let width = if picked.is_some() { 1 } else { classes.len() };
        (width == predictions.width && !predicts_others).then_some(Self {
            classes,
            width: known.width,
            picked,
            predicted,
        })
    }

    /// Whether the score is that of one among more than two classes.
    pub(super) fn is_one_of_many(&self) -> bool {
        self.picked.is_some() && (self.width > 2 || self.classes.is_empty())
    }

    /// A single score counts as the second of two columns.
    pub(super) fn model(&self) -> ModelClasses {
        let columns = match &self.picked {
            Some(picked) => {
                let other = if self.is_one_of_many() {
                    None
                } else {
                    self.classes.iter().find(|class| *class != picked)
                };
                vec![other.cloned(), Some(picked.clone())]
            }
            None => self.classes.iter().cloned().map(Some).collect(),
        };
        ModelClasses { known: sorted(self.classes.iter().chain(&self.picked)), columns }
    }
}
