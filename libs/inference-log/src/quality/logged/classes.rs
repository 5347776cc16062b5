//! Matches the labels with a model's classes, and these with the columns of its score.
//!
//! The inference log does not have the names of the columns. They follow from the classes that the model
//! predicted together with the scores, unless the query lists them.

use std::collections::BTreeSet;

use itertools::Itertools;
use starling_statistics::quality::class_names::as_flag;

use super::codes::NONE;
use super::outputs::Predictions;
use crate::quality::by_value;
use crate::quality::score_range::largest;

/// The classes of one version.
#[derive(Debug, Default)]
pub(super) struct ModelClasses {
    /// The classes that the version is known to have, sorted.
    pub known: Vec<String>,
    /// The class of each column, where it is known. A single score counts as the second of two columns.
    pub columns: Vec<Option<String>>,
}

impl ModelClasses {
    /// `names` has the name of each class number in `predictions`, and `listed` the classes of the query.
    pub(super) fn new(
        predictions: &Predictions,
        names: &[String],
        listed: Vec<String>,
    ) -> Result<Self, String> {
        let width = predictions.width;
        let count = predictions.width.max(2);
        let seen: BTreeSet<u16> =
            predictions.classes.iter().copied().filter(|class| *class != NONE).collect();
        let known = sorted(seen.iter().map(|class| &names[usize::from(*class)]).chain(&listed));
        if !listed.is_empty() {
            if width > 0 && listed.len() != count {
                let name = &predictions.score_name;
                let given = listed.len();
                return Err(format!("classes: there are {given}, but '{name}' has scores for {count}"));
            }
            return Ok(Self { known, columns: listed.into_iter().map(Some).collect() });
        }

        let mut columns = vec![None; count];

        // The classes 0 and 1 are assumed to be in this order. However, a single score may belong to class 0, so its
        // class is inferred from the scores once both classes have been predicted.
        let is_observable = width == 1 && known.len() == 2;
        if count == 2 && !known.is_empty() && are_indexes(&known, 2) && !is_observable {
            return Ok(Self { known: indexes(2), columns: indexes(2).into_iter().map(Some).collect() });
        } else if width == 0 && known.len() == 2 {
            columns = known.iter().cloned().map(Some).collect();
        } else if width > 0 && known.len() <= count {
            // A class gets the column that is high when it is predicted. If the rows predicted as `cat` average
            // [0.1, 0.7, 0.2], then `cat` is column 1.
            let means = mean_scores_by_class(predictions, names, &known);

            // How far the scores lean to the second of two classes.
            let lean = |mean: &[f64]| mean[width - 1] - if width == 1 { 0.5 } else { mean[0] };
            for (index, (class, mean)) in known.iter().zip(&means).enumerate() {
                let column = match (count, known.len()) {
                    (2, 2) => usize::from(lean(mean) > lean(&means[1 - index])),
                    (2, _) => usize::from(lean(mean) > 0.0),
                    _ => largest(mean),
                };
                // If two classes claim the same column, the order stays unknown.
                if columns[column].replace(class.clone()).is_some() {
                    return Ok(Self { known, columns: vec![None; count] });
                }
            }
        }

        Ok(Self { known, columns })
    }

    /// Names the columns of classes that were never predicted, if the classes are numbered or sorted.
    pub(super) fn complete(&mut self, labels: &[String]) {
        let count = self.columns.len();
        let all = sorted(self.known.iter().chain(labels));
        // Labels count as column indexes only if they include the first and the last index. The labels 1 and 2 alone
        // could belong to the classes 0 to 2 or 1 to 3.
        let has_both_ends = [0, count - 1].iter().all(|end| labels.contains(&end.to_string()));
        let is_numbered = if self.known.is_empty() {
            has_both_ends && are_indexes(labels, count)
        } else {
            are_indexes(&self.known, count)
        };
        // Tries numbered classes, and then sorted names. The second guess needs a known class to confirm it.
        let guesses = [is_numbered.then(|| indexes(count)), (!self.known.is_empty()).then_some(all)];
        let fits = |guess: &Vec<String>| {
            let mut pairs = self.columns.iter().zip(guess);
            guess.len() == count
                && pairs.all(|(known, guess)| known.as_ref().is_none_or(|known| known == guess))
        };
        if let Some(guess) = guesses.into_iter().flatten().find(fits) {
            self.known = sorted(self.known.iter().chain(&guess));
            self.columns = guess.into_iter().map(Some).collect();
        }
    }

    pub(super) fn has(&self, class: &str) -> bool {
        self.known.iter().any(|known| known == class)
    }

    pub(super) fn column_of(&self, class: &str) -> Option<usize> {
        self.columns.iter().position(|known| known.as_deref() == Some(class))
    }
}

/// For each of the `known` classes, the mean of each score column over the rows that predict this class.
fn mean_scores_by_class(predictions: &Predictions, names: &[String], known: &[String]) -> Vec<Vec<f64>> {
    let mut totals: Vec<(f64, Vec<f64>)> = vec![(0.0, vec![0.0; predictions.width]); known.len()];
    let positions: Vec<Option<usize>> =
        names.iter().map(|name| known.iter().position(|class| class == name)).collect();
    for (scores, class) in predictions.finite() {
        let Some(position) = positions.get(usize::from(class)).copied().flatten() else { continue };
        let (rows, sums) = &mut totals[position];
        *rows += 1.0;
        sums.iter_mut().zip(scores).for_each(|(sum, score)| *sum += score);
    }
    totals.iter().map(|(rows, sums)| sums.iter().map(|sum| sum / rows.max(1.0)).collect()).collect()
}

/// Spells each label as the model spells its class. Labels that differ only in case get the first one's
/// spelling, unless the model distinguishes them.
pub(super) fn respelled(labels: &[String], classes: &[String]) -> Vec<String> {
    let are_flags = classes.is_empty() && labels.iter().take(2).all(|label| as_flag(label).is_some());
    let classes = if are_flags { indexes(2) } else { classes.to_vec() };
    let lower: Vec<String> = classes.iter().map(|class| class.to_lowercase()).collect();
    // Each label so far, in lower case and in its chosen spelling.
    let mut spelled: Vec<(String, String)> = Vec::with_capacity(labels.len());
    for label in labels {
        let folded = label.to_lowercase();
        let is_same_flag = |class: &&String| as_flag(class).is_some() && as_flag(class) == as_flag(label);
        let same = classes.iter().find(|class| *class == label);
        let same =
            same.or_else(|| lower.iter().position(|class| *class == folded).map(|index| &classes[index]));
        let same = match same {
            None if classes.len() <= 2 => classes.iter().find(is_same_flag),
            same => same,
        };
        let same =
            same.or_else(|| spelled.iter().find(|(earlier, _)| *earlier == folded).map(|(_, name)| name));
        let name = same.unwrap_or(label).clone();
        spelled.push((folded, name));
    }
    spelled.into_iter().map(|(_, name)| name).collect()
}

pub(super) fn sorted<'a>(classes: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    classes.into_iter().sorted_by(|one, other| by_value(one, other)).dedup().cloned().collect()
}

fn indexes(count: usize) -> Vec<String> {
    (0..count).map(|index| index.to_string()).collect()
}

/// Whether all classes are integers in `0..count`.
pub(super) fn are_indexes(classes: &[String], count: usize) -> bool {
    classes.iter().all(|class| class.parse().is_ok_and(|index: usize| index < count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_get_the_spelling_of_the_models_classes() {
        let texts = |all: &str| all.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        for (labels, classes, expected) in [
            ("No YES yes maybe", "0 1", "0 1 1 maybe"),
            ("0 1", "no yes", "no yes"),
            ("n y", "", "0 1"),
            ("Cat cat dog", "", "Cat Cat dog"),
            ("a A B", "a A b", "a A b"),
            ("y t", "0 1 2", "y t"),
        ] {
            assert_eq!(respelled(&texts(labels), &texts(classes)), texts(expected));
        }
    }
}
