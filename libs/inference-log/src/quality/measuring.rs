//! Computes a metric for a labelled table that a model has scored, with the code that measures logged predictions.
//! No `quality` settings apply here, so this file chooses the positive class, and reports how the outputs were read.

use starling_statistics::quality::class_names::{
    NO_POSITIVE, are_same, implied_positive, is_word, no_positive,
};
use starling_statistics::quality::{LabelledSample, Metric, NumberSample, QualityQuery, Task};

use super::logged::table::{self, TableRow};
use super::single_score::contradiction;
use super::{EQUAL_NUMBERS, LABELS_MAX, Measurement, ScoreCollector, by_value, have_equal_numbers};

/// A value, or the reason why there is none.
type MeasureResult<T = Measurement> = Result<T, String>;

impl ScoreCollector {
    pub fn measure(&self, metric: Metric) -> MeasureResult {
        if self.rows == 0 {
            return Err("no row has a label".to_owned());
        }
        self.scores.require_finite()?;
        self.numbers.require_finite()?;
        if Task::Regression.metrics().contains(&metric) {
            self.measure_numbers(metric)
        } else if have_equal_numbers(self.written.iter().map(String::as_str)) {
            Err(EQUAL_NUMBERS.to_owned())
        } else if self.is_detector {
            self.measure_detector(metric)
        } else if self.may_be_detector() {
            Err("the model predicts -1 and 1, but a label is 0; write the labels as the model's classes, -1 and 1".to_owned())
        } else if !metric.uses_predicted_classes() {
            self.measure_scores(metric)
        } else if self.predicted.is_empty() {
            self.measure_classes_of_scores(metric)
        } else {
            self.measure_class_output(metric)
        }
    }

    fn may_be_detector(&self) -> bool {
        let [predicted, labels] =
            [&self.predicted, &self.labels].map(|names| Vec::from_iter(names.iter().cloned()));
        self.scores.classes.is_empty() && self.scores.width <= 2 && table::is_ambiguous(&predicted, &labels)
    }

    fn measure_detector(&self, metric: Metric) -> MeasureResult {
        // Without a score output, `scores` holds the predicted classes.
        let scores = if self.outputs.score.is_some() { self.scores.rows() } else { None };
        let mut scores = scores.into_iter().flatten();
        let rows = self.table.iter().map(|row| TableRow {
            label: row.label.map_or("", |index| self.labels[usize::from(index)].as_str()),
            class: row.class.map(|index| self.predicted[usize::from(index)].as_str()),
            scores: scores.next().unwrap_or_default(),
        });

        let query = QualityQuery {
            is_anomaly_detection: true,
            positive: self.positive.clone(),
            ..QualityQuery::default()
        };
        let (sample, notes) = table::read(&self.scores.range.name, query, metric, rows)
            .map_err(|error| for_flags(&error.to_string()))?;
        let value = sample.value(metric).map_err(|reason| for_flags(&reason))?;
        Ok(Measurement { value, notes: notes.iter().map(|note| for_flags(note)).collect() })
    }

    fn measure_numbers(&self, metric: Metric) -> MeasureResult {
        let numbers = &self.numbers;
        numbers.require_numbers()?;
        let notes = match numbers.width {
            1 => Vec::new(),
            2 if numbers.range.are_probabilities() => {
                vec![format!("the prediction is the second probability of '{}'", numbers.range.name)]
            }
            _ => return Err(numbers.choose_a_column()),
        };
        let labels = Vec::from_iter(self.table.iter().map(|row| row.number));
        if !labels.iter().all(|label| label.is_finite()) {
            return Err("not all labels are numbers".to_owned());
        }
        let rows = numbers.rows().ok_or_else(|| numbers.choose_a_column())?;
        let predictions = rows.map(|row| row[numbers.width - 1]).collect();
        Ok(Measurement {
            value: LabelledSample::Numbers(NumberSample { labels, predictions }).value(metric)?,
            notes,
        })
    }

    fn measure_scores(&self, metric: Metric) -> MeasureResult {
        let scores = &self.scores;
        let range = &scores.range;
        if self.score_classes.is_empty() && self.by_predicted.are_contradictory() {
            return Err(contradiction(&range.name, "--score"));
        }
        if self.labels.len() < 2 || self.labels.len() > 2 && scores.width <= 2 {
            let many = if self.labels.len() >= LABELS_MAX { "at least " } else { "" };
            return Err(format!("it takes two different labels, and there are {many}{}", self.labels.len()));
        }
        scores.require_numbers()?;
        if scores.width > 2 && self.labels.len() == 2 {
            return Err(scores.choose_a_column());
        }
        let note = if scores.are_classes() {
            Some(format!(
                "'{}' is a class and not a probability, so the {} is that of a single threshold",
                range.name,
                metric.title()
            ))
        } else {
            let by = if scores.width == 2 { "the difference of its two columns" } else { "this score" };
            (!range.are_probabilities())
                .then(|| format!("{}, so the rows are ranked by {by}", range.no_probability()))
        };
        self.read_and_measure(metric, self.positive(metric)?, note)
    }

    fn measure_class_output(&self, metric: Metric) -> MeasureResult {
        if self.labels.is_disjoint(&self.predicted) {
            return Err(format!(
                "no predicted class, such as '{}', is among the labels, such as '{}'; --score measures a score instead",
                self.predicted.iter().min().map_or("", String::as_str),
                self.labels[0]
            ));
        }
        if metric == Metric::Accuracy {
            Ok(self.accuracy(self.right, None))
        } else {
            self.read_and_measure(metric, self.positive(metric)?, None)
        }
    }

    fn measure_classes_of_scores(&self, metric: Metric) -> MeasureResult {
        let scores = &self.scores;
        let range = &scores.range;
        scores.require_numbers()?;
        let are_classes = scores.are_classes() && scores.column.is_none();
        if are_classes && metric == Metric::Accuracy {
            return Ok(self.accuracy(scores.right.as_class, None));
        }

        let is_single = scores.width == 1;
        let labels_are_class_names = self.labels.iter().any(|label| scores.classes.contains(label))
            && (!is_single || scores.scored_class().is_some());
        let is_index = |label: &String| label.parse().is_ok_and(|index: usize| index < scores.width.max(2));
        let labels_are_indexes =
            self.labels.iter().all(is_index) && (!is_single || scores.scored_class().is_none());
        let is_known_by_flag = is_single && self.positive.is_some();
        if !labels_are_class_names && !labels_are_indexes && !is_known_by_flag {
            let gives = if range.are_probabilities() { "probabilities" } else { "scores" };
            return Err(format!("the model gives {gives}, and does not name their classes"));
        }
        if is_single && !range.are_probabilities() && !range.are_logits() {
            return Err(format!(
                "{}, and no threshold for it is known; --score names another output",
                range.no_probability()
            ));
        }

        let way =
            if is_single { "it is read as a logit and cut at 0" } else { "its largest column is the class" };
        let note = (!range.are_probabilities()).then(|| format!("{}, so {way}", range.no_probability()));
        if !is_single && metric == Metric::Accuracy {
            return Ok(self.accuracy(
                if labels_are_class_names {
                    scores.right.largest_by_name
                } else {
                    scores.right.largest_by_index
                },
                note,
            ));
        }

        let chosen =
            if labels_are_class_names || self.positive.is_some() { self.positive(metric)? } else { None };
        let scored = if labels_are_class_names { scores.scored_class() } else { None };
        let positive = chosen.or(scored).unwrap_or("1");
        self.read_and_measure(metric, (scores.width <= 2).then_some(positive), note)
    }

    /// A plain count works for any number of classes, and counts unknown labels as errors.
    fn accuracy(&self, right: u64, note: Option<String>) -> Measurement {
        Measurement { value: right as f64 / self.rows as f64, notes: note.into_iter().collect() }
    }

    /// The label that high scores stand for: the model's own class, or else the last of two numbers or flags.
    fn scored_label(&self) -> Option<&str> {
        let named = self.scores.scored_class().filter(|class| self.labels.contains(*class));
        let has_order = self.labels.len() == 2 && !self.labels.iter().any(|label| is_word(label));
        let last = self.labels.iter().map(String::as_str).max_by(|one, other| by_value(one, other));
        if has_order { named.or(last) } else { named }
    }

    /// The class that is measured against all others. `None` with more than two classes.
    fn positive(&self, metric: Metric) -> MeasureResult<Option<&str>> {
        let scores = &self.scores;
        let scored = self.scored_label();
        if let Some(wanted) = &self.positive {
            let positive = self.labels.iter().find(|label| are_same(label, wanted));
            let positive = positive.ok_or_else(|| {
                let examples = Vec::from_iter(self.labels.iter().take(2).map(|label| format!("'{label}'")));
                format!("--positive: no label is '{wanted}'; name one such as {}", examples.join(" or "))
            })?;
            if scores.width > 2 || self.labels.len() > 2 && scored.is_some_and(|class| class != positive) {
                let name = &scores.range.name;
                return Err(format!(
                    "--positive is for two classes; --score '{name}[{positive}]' measures one against the rest"
                ));
            }
            return Ok(Some(positive));
        }
        if scores.width > 2 {
            return Ok(None);
        }
        if self.labels.len() > 2 || scored.is_some() && scores.is_of_one_class() {
            return Ok(scored);
        }

        // The class of the scores comes second, as it does among numbers.
        let mut classes = Vec::from_iter(self.labels.iter().map(String::as_str));
        classes.extend(
            scores
                .classes
                .iter()
                .map(String::as_str)
                .filter(|class| self.labels.len() == 1 && !self.labels.contains(*class)),
        );
        classes.sort_by_key(|class| (Some(*class) == scored, *class));
        let [one, other] = classes[..] else { return Ok(scored) };
        match implied_positive([Some(one), Some(other)], None) {
            Some(_) if !is_word(one) && !is_word(other) => Ok(scored),
            Some(index) => Ok(Some(classes[index])),
            None if !metric.needs_positive() && scores.scored_class().is_some() => Ok(scores.scored_class()),
            None => Err(for_flags(&no_positive([one, other]))),
        }
    }

    /// A `positive` class is measured against all others.
    fn read_and_measure(
        &self,
        metric: Metric,
        positive: Option<&str>,
        note: Option<String>,
    ) -> MeasureResult {
        let has_untracked_classes = self.labels.len().max(self.predicted.len()) >= LABELS_MAX
            && self
                .table
                .iter()
                .any(|row| row.label.is_none() || row.class.is_none() && !self.predicted.is_empty());
        if has_untracked_classes && positive.is_none() {
            return Err(format!("there are more than {LABELS_MAX} classes"));
        }

        let reads_scores = !metric.uses_predicted_classes() || self.predicted.is_empty();
        let reads_classes =
            !self.predicted.is_empty() && (metric.uses_predicted_classes() || positive.is_none());
        let scores = reads_scores
            .then(|| self.scores.rows().ok_or_else(|| self.scores.choose_a_column()))
            .transpose()?;
        let mut scores = scores.into_iter().flatten();
        let rows = self.table.iter().map(|row| {
            let [label, class] =
                [(&self.labels, row.label), (&self.predicted, row.class)].map(|(names, index)| {
                    let name = index.map_or("", |index| names[usize::from(index)].as_str());
                    positive.map_or(name, |positive| if name == positive { "1" } else { "0" })
                });
            TableRow {
                label,
                class: reads_classes.then_some(class),
                scores: scores.next().unwrap_or_default(),
            }
        });

        let classes = match positive {
            Some(positive) if self.scored_label().is_some_and(|class| class != positive) => {
                vec!["1".to_owned(), "0".to_owned()]
            }
            Some(_) => vec!["0".to_owned(), "1".to_owned()],
            None if reads_scores => self.scores.classes.clone(),
            None => Vec::new(),
        };
        let query =
            QualityQuery { classes, positive: positive.map(|_| "1".to_owned()), ..QualityQuery::default() };
        let (sample, reader_notes) = table::read(&self.scores.range.name, query, metric, rows)
            .map_err(|error| for_flags(&error.to_string()))?;
        let mut notes = Vec::from_iter(note);
        match positive {
            None => notes.extend(reader_notes.iter().map(|note| for_flags(note))),
            // If the scores are for the other class, the model looks very bad.
            Some(positive)
                if positive.parse::<f64>().is_err()
                    && reads_scores
                    && self.scores.scored_class().is_none() =>
            {
                notes.push(format!("high scores have to mean '{positive}'"));
            }
            Some(positive) if positive != "1" && metric.needs_positive() => {
                notes.push(format!("the positive class is '{positive}'"))
            }
            Some(_) => {}
        }

        Ok(Measurement { value: sample.value(metric).map_err(|reason| for_flags(&reason))?, notes })
    }
}

/// Adapts a message that names manifest settings to the command line: `classes`, `score` and `positive`
/// become flags, and advice about any other setting is removed.
fn for_flags(message: &str) -> String {
    let message = message.replace("`classes`", "--classes").replace("`score`", "--score");
    let message =
        if message.starts_with(NO_POSITIVE) { message.replace("`positive`", "--positive") } else { message };
    Vec::from_iter(message.split("; ").filter(|part| !part.contains('`'))).join("; ")
}
