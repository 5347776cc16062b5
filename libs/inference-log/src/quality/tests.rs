//! Tests the measures on probabilities, logits, classes and numbers.

use datafusion::arrow::array::{
    BooleanArray, Float32Array, Float64Array, Int64Array, ListArray, StringArray,
};
use datafusion::arrow::datatypes::Float32Type;
use starling_statistics::quality::Metric;
use strum::VariantArray;

use super::*;

/// The output `score` has the given column, if any. An id is between the label and the outputs, as `--keep`
/// puts it there.
async fn measured(
    truth: ArrayRef,
    class: Option<ArrayRef>,
    score: Option<(ArrayRef, Option<usize>)>,
    classes: &[&str],
) -> ScoreCollector {
    let choice = score.as_ref().map(|(_, column)| (usize::from(class.is_some()), *column));
    let outputs = MeasuredOutputs {
        class: class.is_some().then_some(0),
        score: choice,
        number: choice,
        ..MeasuredOutputs::default()
    };
    let named = [("label", class), ("score", score.map(|(score, _)| score))];
    let named: Vec<(&str, ArrayRef)> =
        named.into_iter().filter_map(|(name, column)| Some((name, column?))).collect();
    let mut quality =
        ScoreCollector::new(named.iter().map(|(name, _)| (*name).to_owned()).collect(), outputs);
    let classes: Vec<String> = classes.iter().map(|class| (*class).to_owned()).collect();
    quality.class_names.set(vec![classes; named.len()]).unwrap();
    let ids: ArrayRef = Arc::new(Int64Array::from(vec![7, 8, 9, 10]));
    let batch = RecordBatch::try_from_iter([("truth", truth), ("id", ids)].into_iter().chain(named));
    quality.receive(batch.unwrap()).await.unwrap();
    quality
}

async fn from_scores(scores: ArrayRef) -> ScoreCollector {
    measured(truth(), None, Some((scores, None)), &[]).await
}

fn truth() -> ArrayRef {
    Arc::new(BooleanArray::from(vec![false, false, true, true]))
}

fn vector(values: [f32; 4]) -> ArrayRef {
    Arc::new(Float32Array::from_iter_values(values))
}

fn matrix<const N: usize>(rows: [[f32; N]; 4]) -> ArrayRef {
    Arc::new(ListArray::from_iter_primitive::<Float32Type, _, _>(rows.map(|row| Some(row.map(Some)))))
}

/// The value, and all notes as one text.
fn result(quality: &ScoreCollector, measure: Metric) -> (f64, String) {
    let Measurement { value, notes } = quality.measure(measure).unwrap();
    (value, notes.join("; "))
}

#[tokio::test]
async fn a_predicted_class_is_never_a_missing_label_and_equal_numbers_are_not_merged() {
    let texts = |all: [&str; 4]| -> ArrayRef { Arc::new(StringArray::from_iter_values(all)) };
    let of = async |truth, predicted| measured(texts(truth), Some(texts(predicted)), None, &[]).await;
    let quality = of(["None", "None", "Mild", "NA"], ["Mild", "None", "Mild", "Mild"]).await;
    assert_eq!(result(&quality, Metric::Accuracy).0, 2.0 / 3.0);
    assert_eq!(Vec::from_iter(&quality.skipped_words), ["NA"]);
    let quality = of(["1.1", "1.10", "1.1", "1.10"], ["1.10", "1.1", "1.10", "1.1"]).await;
    assert_eq!(quality.measure(Metric::Accuracy).err().as_deref(), Some(EQUAL_NUMBERS));
}

#[tokio::test]
async fn a_classifier_is_measured_by_its_labels_and_probabilities() {
    let labels: ArrayRef = Arc::new(Int64Array::from(vec![0, 0, 0, 1]));
    let scores = Some((matrix([[0.9, 0.1], [0.6, 0.4], [0.65, 0.35], [0.2, 0.8]]), None));
    for class in [Some(labels), None] {
        let quality = measured(truth(), class, scores.clone(), &[]).await;
        assert_eq!(result(&quality, Metric::Accuracy), (0.75, String::new()));
        assert_eq!(result(&quality, Metric::Auc), (0.75, String::new()));
    }
    let words: ArrayRef = Arc::new(StringArray::from(vec!["stays", "stays", "leaves", "leaves"]));
    let mut unnamed = measured(Arc::clone(&words), None, scores.clone(), &[]).await;
    let advice = "the positive class is not known: set --positive to 'leaves' or 'stays'";
    assert_eq!(unnamed.measure(Metric::Auc).unwrap_err(), advice);
    unnamed.set_positive(Some("stays"));
    assert_eq!(result(&unnamed, Metric::Auc), (0.25, "high scores have to mean 'stays'".to_owned()));
    let refused = unnamed.measure(Metric::Accuracy).unwrap_err();
    assert_eq!(refused, "the model gives probabilities, and does not name their classes");
    let mut named = measured(words, None, scores, &["stays", "leaves"]).await;
    assert_eq!((result(&named, Metric::Auc).0, result(&named, Metric::Accuracy).0), (0.75, 0.75));
    assert!(named.measure(Metric::Recall).unwrap_err().contains("--positive"));
    for (positive, recall) in [("stays", 1.0), ("leaves", 0.5)] {
        named.set_positive(Some(positive));
        assert_eq!((result(&named, Metric::Recall).0, result(&named, Metric::Auc).0), (recall, 0.75));
    }
}

#[tokio::test]
async fn a_score_that_is_not_a_probability_is_named_and_read_as_what_it_is() {
    for (scores, measure, words) in [
        (
            matrix([[9.0, 8.0], [5.0, 4.5], [-3.0, -2.0], [0.0, 3.0]]),
            Metric::Auc,
            "the difference of its two columns",
        ),
        (vector([-2.0, -0.5, 0.25, 3.0]), Metric::Accuracy, "read as a logit and cut at 0"),
        (vector([10.5, 20.5, 60.5, 90.5]), Metric::Auc, "from 10.500 to 90.500"),
        (vector([0.0, 0.0, 1.0, 1.0]), Metric::Auc, "'score' is a class"),
    ] {
        let (value, note) = result(&from_scores(scores).await, measure);
        assert!(
            value == 1.0 && note.contains("not a probability") && note.contains(words),
            "{value}: {note}"
        );
    }
    let refused = from_scores(vector([10.5, 20.5, 60.5, 90.5])).await.measure(Metric::Accuracy).unwrap_err();
    assert!(refused.contains("no threshold for it is known"), "{refused}");
}

#[tokio::test]
async fn no_measure_is_taken_of_scores_that_are_not_finite() {
    let quality = from_scores(vector([f32::NAN, 0.25, 0.75, f32::INFINITY])).await;
    for &measure in Metric::VARIANTS {
        assert_eq!(quality.measure(measure).unwrap_err(), "'score' is NaN or infinite in 2 of 4 rows");
    }
}

#[tokio::test]
async fn a_model_of_numbers_is_measured_by_its_errors_and_rows_without_a_label_do_not_count() {
    let truth: ArrayRef = Arc::new(Float64Array::from(vec![Some(1.0), Some(2.0), None, Some(4.0)]));
    let quantiles = matrix([1.0, 5.0, 9.0, 4.0].map(|median| [median - 1.0, median, median + 1.0]));
    let all = measured(Arc::clone(&truth), None, Some((Arc::clone(&quantiles), None)), &[]).await;
    let refused = all.measure(Metric::Rmse).unwrap_err();
    assert_eq!(refused, "'score' has 3 columns; name one with --score 'score[N]', counted from 1");
    let median = measured(truth, None, Some((quantiles, Some(1))), &[]).await;
    assert_eq!((median.rows, median.unlabelled), (3, 1));
    assert_eq!(result(&median, Metric::Mae).0, 1.0);
    assert_eq!(result(&median, Metric::Rmse).0, 3.0_f64.sqrt());
    assert_eq!(median.measure(Metric::Auc).unwrap_err(), "it takes two different labels, and there are 3");
}

#[tokio::test]
async fn the_confidence_in_the_winning_class_has_no_auc() {
    let quality = measured(truth(), Some(truth()), Some((vector([0.9, 0.6, 0.7, 0.8]), None)), &[]).await;
    assert!(quality.measure(Metric::Auc).unwrap_err().ends_with("in --score"));
    assert_eq!(quality.measure(Metric::Accuracy).unwrap().value, 1.0);
}
