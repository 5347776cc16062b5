//! Link functions, which turn the raw scores of a row into its prediction.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Link {
    Identity,
    Logistic,
    Softmax,
    Exp,
    /// ln(1 + eˣ).
    Softplus,
    /// The square with the sign of the score, for a model that was trained on square roots.
    SignedSquare,
    /// 1 for a positive score, otherwise 0.
    Step,
}

impl Link {
    /// Replaces the raw scores of one row by its prediction.
    pub fn apply(self, scores: &mut [f64]) {
        let each = |scores: &mut [f64], link: fn(f64) -> f64| scores.iter_mut().for_each(|x| *x = link(*x));
        match self {
            Self::Identity => {}
            Self::Logistic => each(scores, |x| 1.0 / (1.0 + (-x).exp())),
            Self::Exp => each(scores, f64::exp),
            Self::Softplus => each(scores, |x| x.exp().ln_1p()),
            Self::SignedSquare => each(scores, |x| x * x.abs()),
            Self::Step => each(scores, |x| f64::from(x > 0.0)),
            Self::Softmax => {
                let largest = scores.iter().copied().fold(f64::NEG_INFINITY, f64::max);
                scores.iter_mut().for_each(|score| *score = (*score - largest).exp());
                let total: f64 = scores.iter().sum();
                scores.iter_mut().for_each(|score| *score /= total);
            }
        }
    }
}

/// Returns the index of the first largest score.
pub fn best_class(scores: &[f64]) -> usize {
    (1..scores.len()).fold(0, |best, class| if scores[class] > scores[best] { class } else { best })
}
