//! Turns raw scores into probabilities and labels, in the order and the precision of the model's library.

use serde::Deserialize;

use super::class_pairs::{self, classes_of};
use super::data::{Data, Number, Section, require};
use super::predictors::SCORES_MAX;
use crate::{Link, TreeError, best_class, invalid};

/// Changes the numbers of each row.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    /// The link function of an XGBoost or LightGBM file. The reader replaces it by [`Self::Linked`].
    Link,
    #[serde(skip)]
    Linked(Link),
    Logistic,
    Softmax,
    Exp,
    /// As XGBoost computes it, in single precision. A calibrator would magnify any other rounding.
    LogisticSingle,
    SoftmaxSingle,
    ToSingle,
    Multiply(Number),
    Divide(Number),
    /// `[p]` becomes `[1 - p, p]`.
    WithComplement,
    /// Divides by the sum. If that is zero, all numbers get the same share.
    Normalize,
    /// One calibrator for each number.
    Calibrate(Vec<Calibrator>),
    /// Keeps only this number.
    Take(usize),
    /// Keeps the numbers from the first index to the one before the second.
    Slice(usize, usize),
    Above(Number),
    AtLeast(Number),
    /// The index of the first largest number.
    Best,
    Add(Number),
    /// Turns the index of a class into this many numbers, of which its own is 1.
    OneHot(usize),
    /// Like [`Self::Softmax`], but rounds as naive Bayes does, which subtracts the logarithm of the sum.
    Posterior,
    /// This step and the next two turn a score for each pair of classes into a number for each class.
    Votes,
    OneVersusRest,
    /// Holds the slope and the offset of a sigmoid for each pair.
    Couple(Vec<[Number; 2]>),
    /// The log-odds of a probability that is first clipped to at least this distance from 0 and 1. Needs format 4.
    Logit(Number),
}

/// An array of floats. It is empty until [`prepare`] has read it.
#[derive(Debug, Deserialize)]
#[serde(from = "Section")]
pub(super) struct Array {
    section: Section,
    values: Vec<f64>,
}

impl From<Section> for Array {
    fn from(section: Section) -> Self {
        Self { section, values: Vec::new() }
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Calibrator {
    Sigmoid(Number, Number),
    /// Interpolates between these points, of which there is at least one, and is constant beyond them.
    Isotonic {
        x: Array,
        y: Array,
    },
}

/// Reads the arrays of the steps, and returns the number of values that they make of `width` scores.
pub(super) fn prepare(
    steps: &mut [Step],
    mut width: usize,
    link: Option<Link>,
    data: &Data<'_>,
) -> Result<usize, TreeError> {
    for step in steps {
        if let (Step::Link, Some(link)) = (&step, link) {
            *step = Step::Linked(link);
        }
        let calibrators =
            if let Step::Calibrate(calibrators) = step { &mut calibrators[..] } else { &mut [] };
        for calibrator in calibrators {
            let Calibrator::Isotonic { x, y } = calibrator else { continue };
            x.values = data.floats(x.section)?;
            y.values = data.floats(y.section)?;
            require(
                x.values.len() == y.values.len() && !x.values.is_empty(),
                "a calibrator is missing points",
            )?;
        }
        width = step.width_after(width).ok_or_else(|| invalid("a step does not fit its scores"))?;
    }
    Ok(width)
}

/// Applies the steps to rows of `width` numbers. [`prepare`] must have accepted them.
pub(super) fn apply(steps: &[Step], mut numbers: Vec<f64>, mut width: usize) -> Vec<f64> {
    for step in steps {
        step.apply(&mut numbers, width);
        width = step.width_after(width).unwrap_or(width);
    }
    numbers
}

impl Step {
    /// `None` if the step cannot take rows of this many numbers.
    fn width_after(&self, width: usize) -> Option<usize> {
        match self {
            Self::Link => None,
            Self::WithComplement => (width == 1).then_some(2),
            Self::Calibrate(calibrators) => (calibrators.len() == width).then_some(width),
            Self::Take(index) => (*index < width).then_some(1),
            Self::Slice(start, end) => (start < end && *end <= width).then(|| end - start),
            Self::Best => Some(1),
            Self::OneHot(classes) => (width == 1 && (1..=SCORES_MAX).contains(classes)).then_some(*classes),
            Self::Votes | Self::OneVersusRest => classes_of(width),
            Self::Couple(sigmoids) if sigmoids.len() == width => classes_of(width),
            Self::Couple(_) => None,
            _ => Some(width),
        }
    }

    /// The link function that is equivalent to this step apart from rounding, if there is one.
    pub(super) fn as_link(&self) -> Option<Link> {
        match self {
            Self::Linked(link) => Some(*link),
            Self::Logistic | Self::LogisticSingle => Some(Link::Logistic),
            Self::Softmax | Self::SoftmaxSingle => Some(Link::Softmax),
            Self::Exp => Some(Link::Exp),
            _ => None,
        }
    }

    /// The factor by which the step multiplies, apart from rounding; `None` if it does something else.
    pub(super) fn as_factor(&self) -> Option<f64> {
        match self {
            Self::Multiply(Number(factor)) => Some(*factor),
            Self::Divide(Number(divisor)) => Some(1.0 / divisor),
            _ => None,
        }
    }

    fn apply(&self, numbers: &mut Vec<f64>, width: usize) {
        fn map_in_place(numbers: &mut [f64], change: impl Fn(f64) -> f64) {
            numbers.iter_mut().for_each(|number| *number = change(*number));
        }

        match self {
            Self::Link => {}
            Self::Linked(link) => numbers.chunks_mut(width).for_each(|row| link.apply(row)),
            Self::Logistic => Link::Logistic.apply(numbers),
            Self::Softmax => numbers.chunks_mut(width).for_each(|row| Link::Softmax.apply(row)),
            Self::Exp => Link::Exp.apply(numbers),
            Self::LogisticSingle => map_in_place(numbers, |x| (1.0 / ((-x as f32).exp() + 1.0)).into()),
            Self::SoftmaxSingle => numbers.chunks_mut(width).for_each(softmax_single),
            Self::ToSingle => map_in_place(numbers, |x| (x as f32).into()),
            Self::Multiply(Number(factor)) => map_in_place(numbers, |x| x * factor),
            Self::Divide(Number(divisor)) => map_in_place(numbers, |x| x / divisor),
            Self::WithComplement => {
                *numbers = numbers.iter().flat_map(|share| [1.0 - share, *share]).collect()
            }
            Self::Normalize => numbers.chunks_mut(width).for_each(|row| {
                let sum: f64 = row.iter().sum();
                map_in_place(row, |x| if sum == 0.0 { 1.0 / width as f64 } else { x / sum });
            }),
            Self::Calibrate(calibrators) => {
                let pairs = numbers.iter_mut().zip(calibrators.iter().cycle());
                pairs.for_each(|(number, calibrator)| *number = calibrator.apply(*number));
            }
            Self::Take(index) => *numbers = numbers.chunks(width).map(|row| row[*index]).collect(),
            Self::Slice(start, end) => {
                self.replace_rows(numbers, width, |row, kept| kept.copy_from_slice(&row[*start..*end]))
            }
            Self::Above(Number(limit)) => map_in_place(numbers, |x| (x > *limit).into()),
            Self::AtLeast(Number(limit)) => map_in_place(numbers, |x| (x >= *limit).into()),
            Self::Best => *numbers = numbers.chunks(width).map(|row| best_class(row) as f64).collect(),
            Self::Add(Number(term)) => map_in_place(numbers, |x| x + term),
            Self::OneHot(_) => self.replace_rows(numbers, width, |index, classes| {
                classes.get_mut(index[0] as usize).into_iter().for_each(|indicator| *indicator = 1.0);
            }),
            Self::Posterior => numbers.chunks_mut(width).for_each(|row| {
                let largest = row.iter().copied().fold(f64::NEG_INFINITY, f64::max);
                let total = row.iter().map(|x| (x - largest).exp()).sum::<f64>().ln() + largest;
                map_in_place(row, |x| (x - total).exp());
            }),
            Self::Logit(Number(margin)) => map_in_place(numbers, |x| logit(x, *margin)),
            Self::Votes => self.replace_rows(numbers, width, class_pairs::vote),
            Self::OneVersusRest => self.replace_rows(numbers, width, class_pairs::one_versus_rest),
            Self::Couple(sigmoids) => {
                let mut scratch = Vec::new();
                self.replace_rows(numbers, width, |row, shares| {
                    class_pairs::couple(row, sigmoids, shares, &mut scratch)
                });
            }
        }
    }

    /// `fill` gets a row, and a zeroed buffer for the new one.
    fn replace_rows(&self, numbers: &mut Vec<f64>, width: usize, mut fill: impl FnMut(&[f64], &mut [f64])) {
        let new_width = self.width_after(width).unwrap_or(width);
        let mut new = vec![0.0; numbers.len() / width * new_width];
        numbers.chunks(width).zip(new.chunks_mut(new_width)).for_each(|(row, new)| fill(row, new));
        *numbers = new;
    }
}

fn logit(probability: f64, margin: f64) -> f64 {
    // `clamp` would panic for the margin of a corrupt file.
    let clipped = probability.max(margin).min(1.0 - margin);
    (clipped / (1.0 - clipped)).ln()
}

fn softmax_single(row: &mut [f64]) {
    let largest = row.iter().copied().fold(f64::NEG_INFINITY, f64::max) as f32;
    row.iter_mut().for_each(|score| *score = (*score as f32 - largest).exp().into());
    let total = row.iter().sum::<f64>() as f32;
    row.iter_mut().for_each(|power| *power = (*power as f32 / total).into());
}

impl Calibrator {
    fn apply(&self, score: f64) -> f64 {
        let (x, y) = match self {
            Self::Sigmoid(Number(slope), Number(offset)) => {
                return 1.0 / (1.0 + (slope * score + offset).exp());
            }
            Self::Isotonic { x, y } => (&x.values, &y.values),
        };
        match x.partition_point(|point| *point < score) {
            0 => y[0],
            end if end == x.len() => y[end - 1],
            end => (y[end] - y[end - 1]) / (x[end] - x[end - 1]) * (score - x[end - 1]) + y[end - 1],
        }
    }
}
