//! Gives the rows that a version could not score the worst prediction, so that failing on hard rows does not pay.

use super::{ClassSample, LabelledSample};

impl LabelledSample {
    /// Replaces the predictions of the `failed` rows by a wrong class, the worst score for their label, or the largest
    /// error. `other` has the same rows, and is never worse on one of them.
    #[must_use]
    pub fn with_worst(mut self, failed: &[bool], other: &Self) -> Self {
        match (&mut self, other) {
            (Self::Classes(own), Self::Classes(other)) => own.give_worst(failed, other),
            (Self::Numbers(own), Self::Numbers(other)) => {
                let scored =
                    own.errors.iter().zip(failed).filter(|(_, failed)| !**failed).map(|(error, _)| error);
                let largest =
                    scored.chain(&other.errors).fold(0.0, |largest, error| error.abs().max(largest));
                let errors = own.errors.iter_mut().zip(failed).filter(|(_, failed)| **failed);
                errors.for_each(|(error, _)| *error = largest);
            }
            _ => {}
        }
        self
    }
}

impl ClassSample {
    fn give_worst(&mut self, failed: &[bool], other: &Self) {
        let (width, classes) = (self.width(), self.classes.len());
        let rows = || (0..failed.len()).filter(|row| failed[*row]);
        if let Ok(predicted) = &mut self.predicted {
            rows().for_each(|row| predicted[row] = ((usize::from(self.labels[row]) + 1) % classes) as u16);
        }
        let Ok(scores) = &mut self.scores else { return };
        let scored = scores.chunks_exact(width).zip(failed).filter(|(_, failed)| !**failed);
        let seen = scored.flat_map(|(scores, _)| scores).chain(other.scores.iter().flatten());
        let range =
            seen.map(|score| (*score, *score)).reduce(|all, one| (all.0.min(one.0), all.1.max(one.1)));
        let (low, high) = range.unwrap_or((0.0, 1.0));
        // The other version's scores may be logits.
        let (low, high) =
            if self.not_probabilities.is_none() { (low.max(0.0), high.min(1.0)) } else { (low, high) };
        for row in rows() {
            for (column, score) in scores[row * width..][..width].iter_mut().enumerate() {
                let class = column + usize::from(classes == 2);
                *score = if class == usize::from(self.labels[row]) { low } else { high };
            }
        }
    }
}
