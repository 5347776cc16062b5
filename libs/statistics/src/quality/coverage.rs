//! Finds out whether the predictions with a label differ from the others. Then the metrics are biased, as when only
//! approved loans can default.

use super::ClassCoverage;

/// A difference must exceed this many standard errors. The limit is high because every version and class is tested.
const Z_SCORE_MIN: f64 = 4.5;
/// A smaller class gives too little evidence.
const CLASS_ROWS_MIN: u64 = 100;
/// Coverage differs clearly between classes by this difference, or by this ratio.
const DIFFERENCE_MIN: f64 = 0.1;
const RATIO_MIN: f64 = 1.5;
/// The labelled rows differ clearly if their mean score is this many standard deviations from that of all rows.
const SHIFT_MIN: f64 = 0.1;

#[derive(Debug, Clone, Copy, Default)]
pub struct ScoreSums {
    rows: f64,
    mean: f64,
    /// The sum of squared distances from the mean.
    squares: f64,
}

impl ScoreSums {
    /// Skips a score that is not finite.
    pub fn add(&mut self, score: f64) {
        if score.is_finite() {
            self.merge(Self { rows: 1.0, mean: score, squares: 0.0 });
        }
    }

    pub fn merge(&mut self, other: Self) {
        let distance = other.mean - self.mean;
        let share = other.rows / (self.rows + other.rows).max(1.0);
        self.squares += other.squares + distance * distance * self.rows * share;
        self.mean += distance * share;
        self.rows += other.rows;
    }
}

/// The predictions of one version, with and without a label.
#[derive(Debug, Clone, Default)]
pub struct Coverage {
    pub classes: Vec<ClassCoverage>,
    pub labelled: ScoreSums,
    pub unlabelled: ScoreSums,
}

impl Coverage {
    /// Describes a clear and significant difference. The rows of one unit, such as a customer, count as one
    /// observation.
    #[must_use]
    pub fn unevenness(&self, rows_per_unit: f64) -> Option<String> {
        let z_score_min = Z_SCORE_MIN * rows_per_unit.max(1.0).sqrt();
        self.by_class(z_score_min).or_else(|| self.by_score(z_score_min))
    }

    fn by_class(&self, z_score_min: f64) -> Option<String> {
        let rows = self.classes.iter().map(|class| class.rows as f64).sum::<f64>();
        let labelled = self.classes.iter().map(|class| class.labelled_rows as f64).sum::<f64>();
        let overall_share = labelled / rows;
        self.classes.iter().filter(|class| class.rows >= CLASS_ROWS_MIN).find_map(|class| {
            let count = class.rows as f64;
            let with_label = class.labelled_rows as f64;
            let own = with_label / count;
            let others = (labelled - with_label) / (rows - count);
            let error = (overall_share * (1.0 - overall_share) * (1.0 / count + 1.0 / (rows - count))).sqrt();
            let difference = (own - others).abs();
            let is_clear = difference > DIFFERENCE_MIN || own.max(others) > RATIO_MIN * own.min(others);
            (is_clear && difference > z_score_min * error).then(|| {
                let name = class.predicted.escape_debug();
                let own = own * 100.0;
                let others = others * 100.0;
                format!("it is {own:.1}% for the predicted class {name}, and {others:.1}% otherwise")
            })
        })
    }

    fn by_score(&self, z_score_min: f64) -> Option<String> {
        let labelled = self.labelled;
        let unlabelled = self.unlabelled;
        let mut all = self.labelled;
        all.merge(unlabelled);
        let deviation = (all.squares / all.rows).sqrt();
        let error = deviation * (1.0 / labelled.rows + 1.0 / unlabelled.rows).sqrt();
        let is_clear = (labelled.mean - all.mean).abs() > SHIFT_MIN * deviation;
        (is_clear && (labelled.mean - unlabelled.mean).abs() > z_score_min * error).then(|| {
            format!("the mean score is {:.3} with a label, and {:.3} without", labelled.mean, unlabelled.mean)
        })
    }
}
