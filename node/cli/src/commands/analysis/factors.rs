//! `starling explain --factors` and `starling factors`: the SHAP values of a prediction, and the feature
//! importance of a version.

use std::collections::BTreeMap;

use clap::Args;
use starling_api::client::connection::admin;
use starling_engine::explanations::FactorSign;
use starling_proto::admin::{
    DecisionFactorsRequest, DecisionFactorsResponse, ModelFactorsRequest, ModelFactorsResponse, RowFactors,
};

use crate::CliError;
use crate::output::{self, OutputFormat};

/// Arguments of `starling factors`.
#[derive(Debug, Args)]
#[command(after_help = "\
Replays requests from the inference log and averages the size of their SHAP
values. The model's manifest needs `capture` and `explanations`.

Examples:
  starling factors churn
  starling factors churn v1 v2")]
pub struct FactorsArgs {
    /// Name of the model
    model: String,
    /// One version, or two to compare [default: the stable version]
    #[arg(num_args = 0..=2)]
    versions: Vec<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

pub async fn run(server: &str, args: FactorsArgs) -> Result<(), CliError> {
    let request = ModelFactorsRequest { model: args.model, versions: args.versions };
    let response = admin(server).await?.model_factors(request).await?.into_inner();
    let labels: Vec<&str> = response.versions.iter().map(|version| version.label.as_str()).collect();
    let columns = [&["input"][..], &labels].concat();
    output::print(args.output, &response, &columns, means)?;
    for version in response.versions.iter().filter(|version| !version.without.is_empty()) {
        output::note(&unlogged_inputs_note(&version.without));
    }
    Ok(())
}

/// Returns a row for each input, with a column for each version, sorted by importance in the last version.
fn means(response: &ModelFactorsResponse) -> Vec<Vec<String>> {
    let mut by_input: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
    for (index, version) in response.versions.iter().enumerate() {
        for factor in &version.means {
            let means = by_input.entry(&factor.input).or_insert_with(|| vec![0.0; response.versions.len()]);
            means[index] = factor.value;
        }
    }
    let mut rows: Vec<(&str, Vec<f64>)> = by_input.into_iter().collect();
    rows.sort_by(|(_, one), (_, other)| {
        other.iter().rev().partial_cmp(one.iter().rev()).unwrap_or(std::cmp::Ordering::Equal)
    });
    let row = |(input, means): (&str, Vec<f64>)| {
        [input.to_owned()].into_iter().chain(means.iter().map(|mean| format!("{mean:.4}"))).collect()
    };
    rows.into_iter().map(row).collect()
}

/// Prints the SHAP values of a logged prediction.
pub async fn for_decision(server: &str, decision: String, format: OutputFormat) -> Result<(), CliError> {
    let request = DecisionFactorsRequest { decision, top: 0 };
    let response = admin(server).await?.decision_factors(request).await?.into_inner();
    match format {
        OutputFormat::Table | OutputFormat::Wide => output::print_line(&lines(&response).join("\n")),
        format => output::print_document(format, &response),
    }
}

fn lines(response: &DecisionFactorsResponse) -> Vec<String> {
    let factors = response.factors.clone().unwrap_or_default();
    let mut lines = vec![format!("model {}: version {}", response.model, response.version)];
    for (number, row) in (1_usize..).zip(&factors.rows) {
        if factors.rows.len() > 1 {
            lines.extend([String::new(), format!("row {number} of {}", factors.rows.len())]);
        }
        lines.extend(for_row(row));
    }
    if !factors.without.is_empty() {
        lines.push(unlogged_inputs_note(&factors.without));
    }
    lines.push(format!("background data: {}", factors.background));
    lines
}

fn for_row(row: &RowFactors) -> Vec<String> {
    let RowFactors { output, scale, base, factors, others, error, class, .. } = row;
    let sum = base + others + factors.iter().map(|factor| factor.value).sum::<f64>();
    let on_scale = scale_suffix(scale);
    let input_rows = factors.iter().map(|factor| vec![factor.input.clone(), format!("{:+.4}", factor.value)]);
    let closing_rows = [("other inputs", *others), ("base value", *base)];
    let closing_rows = closing_rows.map(|(name, value)| vec![name.to_owned(), format!("{value:+.4}")]);
    let mut lines = vec![format!("{output}{on_scale} is {sum:.4}")];
    lines.extend(class.iter().map(|class| format!("explained class: {class}")));
    if FactorSign::named(&row.direction).is_some_and(|direction| direction != FactorSign::Both) {
        lines.push(format!("only {} SHAP values are listed", row.direction));
    }
    lines.extend(output::table_lines(&["input", "shap value"], input_rows.chain(closing_rows).collect()));
    lines.extend(error.map(|error| format!("each is exact to about {error:.4}")));
    lines
}

/// Follows the name of the explained output.
pub(super) fn scale_suffix(scale: &str) -> &'static str {
    match scale {
        "logOdds" => " (log-odds)",
        "score" => " (score)",
        _ => "",
    }
}

fn unlogged_inputs_note(inputs: &[String]) -> String {
    format!("no SHAP value, because `capture` keeps them out of the inference log: {}", inputs.join(", "))
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::model_factors_response::Version;
    use starling_proto::admin::{AnswerFactors, Factor};

    use super::*;

    fn factor(input: &str, value: f64) -> Factor {
        Factor { input: input.to_owned(), value }
    }

    #[test]
    fn an_explanation_adds_up_to_the_answer() {
        let row = RowFactors {
            output: "probabilities[2]".to_owned(),
            scale: "logOdds".to_owned(),
            base: -0.5,
            factors: vec![factor("late_payments", 0.75), factor("debt_ratio", -0.5)],
            others: 0.25,
            error: None,
            class: Some("leaves".to_owned()),
            direction: "both".to_owned(),
        };

        let factors =
            AnswerFactors { background: "ab12".to_owned(), without: vec!["ssn".to_owned()], rows: vec![row] };

        let answer = DecisionFactorsResponse {
            model: "churn".to_owned(),
            version: "v2".to_owned(),
            factors: Some(factors),
        };
        assert_eq!(
            lines(&answer),
            [
                "model churn: version v2",
                "probabilities[2] (log-odds) is 0.0000",
                "explained class: leaves",
                "INPUT          SHAP VALUE",
                "late_payments  +0.7500",
                "debt_ratio     -0.5000",
                "other inputs   +0.2500",
                "base value     -0.5000",
                "no SHAP value, because `capture` keeps them out of the inference log: ssn",
                "background data: ab12",
            ]
        );
    }

    #[test]
    fn the_rows_of_a_request_are_numbered() {
        let factors = AnswerFactors { rows: vec![RowFactors::default(); 2], ..AnswerFactors::default() };
        let lines = lines(&DecisionFactorsResponse { factors: Some(factors), ..Default::default() });
        let numbers: Vec<&String> = lines.iter().filter(|line| line.starts_with("row ")).collect();
        assert_eq!(numbers, ["row 1 of 2", "row 2 of 2"]);
    }

    #[test]
    fn versions_stand_side_by_side_in_the_order_of_the_last() {
        let version = |means: Vec<Factor>| Version { means, ..Version::default() };
        let versions = vec![
            version(vec![factor("age", 0.5), factor("debt", 0.25)]),
            version(vec![factor("debt", 0.75), factor("income", 0.125)]),
        ];
        assert_eq!(
            means(&ModelFactorsResponse { versions }),
            [["debt", "0.2500", "0.7500"], ["income", "0.0000", "0.1250"], ["age", "0.5000", "0.0000"]]
        );
    }
}
