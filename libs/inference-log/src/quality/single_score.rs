//! Checks a single score against the predicted classes. It may be the confidence in the winning class, which is not the
//! probability of one class.

/// One threshold must reproduce all but one in this many predictions of each class.
const ROWS_PER_MISS: usize = 20;

/// The scores of the rows with each predicted class.
#[derive(Debug, Default)]
pub(super) struct ScoresByClass<Class> {
    classes: Vec<(Class, Vec<f64>)>,
}

impl<Class: Clone + PartialEq> ScoresByClass<Class> {
    /// Does nothing unless the row has exactly one score and at most two classes have been seen so far.
    pub(super) fn add(&mut self, class: &Class, scores: &[f64]) {
        let (&[score], ..=2) = (scores, self.classes.len()) else { return };
        match self.classes.iter_mut().find(|(known, _)| known == class) {
            Some((_, scores)) => scores.push(score),
            None => self.classes.push((class.clone(), vec![score])),
        }
    }

    /// Whether there are two classes, and the score is not that of one of them.
    pub(super) fn are_contradictory(&self) -> bool {
        let [(_, one), (_, other)] = &self.classes[..] else { return false };
        let [(one_low, one_high), (other_low, other_high)] =
            [one, other].map(|scores| trimmed_range(scores.clone()));
        // A model may be sure of one class and unsure of the other, so that a threshold divides their confidences.
        let are_confidences = one.len() + other.len() >= ROWS_PER_MISS
            && one.iter().chain(other).all(|score| (0.5..=1.0).contains(score));
        are_confidences || one_high >= other_low && other_high >= one_low
    }
}

/// The lowest and the highest score, after trimming one in `ROWS_PER_MISS` scores from each end.
fn trimmed_range(mut scores: Vec<f64>) -> (f64, f64) {
    let missed = scores.len() / ROWS_PER_MISS;
    let last = scores.len() - 1;
    let mut at = |rank: usize| *scores.select_nth_unstable_by(rank, f64::total_cmp).1;
    (at(missed), at(last - missed))
}

/// Builds the error message. `setting` is the flag or setting with which the user can choose another score.
pub(super) fn contradiction(name: &str, setting: &str) -> String {
    format!(
        "'{name}' does not follow the predicted class, so it may be the confidence in the winning class; name the output with the probability of one class in {setting}"
    )
}
