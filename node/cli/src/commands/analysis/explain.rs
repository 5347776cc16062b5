//! `starling explain`: prints the record of a past prediction, and step by step why it was routed to its version. It
//! also shows which version a routing key would get.

use clap::{ArgGroup, Args};
use serde::Serialize;
use serde_json::{Map, Value};
use starling_api::client::connection::admin;
use starling_proto::admin::{
    ExplainPredictionsRequest, ExplainPredictionsResponse, ExplainRequest, Explanation,
};
use tonic::{Code, Status};

use super::factors;
use super::prediction_record::{self, escaped, titled};
use crate::CliError;
use crate::output::{self, OutputFormat};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("subject").required(true).args(["decision", "key", "condition"])))]
#[command(after_help = "\
Prints the logged inputs and outputs, the label, the SHAP values, the version
with its notes, and the routing. Without `capture` in the model's manifest, or
without the role deployer, it prints only the routing.

Examples:
  starling explain AekHAQIEKgAA5-0t8w
  starling explain --model fraud --where \"kept.payment_id = 'p-17'\"
  starling explain AekHAQIEKgAA5-0t8w --factors
  starling explain --model digits --key user-7 --metadata x-country=de")]
pub struct ExplainArgs {
    /// The prediction id, from the response parameter starling_decision
    #[arg(conflicts_with_all = ["model", "at", "parameter", "metadata"])]
    decision: Option<String>,
    /// Find the prediction by an SQL condition on the logged rows. It also matches hashed values
    #[arg(long = "where", value_name = "CONDITION", requires = "model", conflicts_with_all = ["at", "parameter", "metadata"])]
    condition: Option<String>,
    /// The row of a request with several, from 0
    #[arg(long, value_name = "N", conflicts_with_all = ["key", "factors"])]
    row: Option<u32>,
    /// Show only the feature attributions (SHAP values) of the logged prediction, for all its rows
    #[arg(long, conflicts_with_all = ["key", "condition"])]
    factors: bool,
    /// Show which version a request with this routing key would get
    #[arg(long, value_name = "KEY", requires = "model")]
    key: Option<String>,
    /// With --where or --key: name of the model
    #[arg(long, value_name = "MODEL")]
    model: Option<String>,
    /// With --key: use the traffic split as it was at this route revision (Raft log index)
    #[arg(long, value_name = "INDEX", default_value_t = 0, hide_default_value = true)]
    at: u64,
    /// With --key: a request parameter for routing rules to match. May be repeated
    #[arg(long, value_name = "NAME=TEXT", value_parser = parse_pair)]
    parameter: Vec<(String, String)>,
    /// With --key: an HTTP header or gRPC metadata for routing rules to match. May be repeated
    #[arg(long, value_name = "NAME=TEXT", value_parser = parse_pair)]
    metadata: Vec<(String, String)>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

/// The result as JSON or YAML.
#[derive(Serialize)]
struct RecordDocument {
    #[serde(flatten)]
    routing: Explanation,
    matches: u64,
    notes: Vec<String>,
    predictions: Vec<Map<String, Value>>,
}

fn parse_pair(text: &str) -> Result<(String, String), String> {
    let (name, value) =
        text.split_once('=').ok_or_else(|| format!("'{text}' is not NAME=TEXT, as in tier=gold"))?;
    Ok((name.to_owned(), value.to_owned()))
}

pub async fn run(server: &str, args: ExplainArgs) -> Result<(), CliError> {
    if args.factors {
        return factors::for_decision(server, args.decision.unwrap_or_default(), args.output).await;
    }
    if args.key.is_none() {
        return Box::pin(explain_prediction(server, args)).await;
    }
    let request = ExplainRequest {
        decision: String::new(),
        model: args.model.unwrap_or_default(),
        key: args.key.unwrap_or_default(),
        at_index: args.at,
        parameters: args.parameter.into_iter().collect(),
        metadata: args.metadata.into_iter().collect(),
    };
    let explanation = admin(server).await?.explain(request).await?.into_inner();
    match args.output {
        OutputFormat::Table | OutputFormat::Wide => output::print_line(&lines(&explanation).join("\n")),
        format => output::print_document(format, &explanation),
    }
}

async fn explain_prediction(server: &str, args: ExplainArgs) -> Result<(), CliError> {
    let is_text = matches!(args.output, OutputFormat::Table | OutputFormat::Wide);
    let request = ExplainPredictionsRequest {
        decision: args.decision.clone().unwrap_or_default(),
        model: args.model.unwrap_or_default(),
        condition: args.condition.unwrap_or_default(),
        row: args.row,
        limit: u32::from(is_text),
        labels: true,
        factors: true,
        // Text has only the length of bytes, which their thumbnail states.
        thumbnails: is_text,
        arrived_unix_us: 0,
    };
    let mut client = admin(server).await?;
    let mut record = match client.explain_predictions(request).await {
        Ok(response) => response.into_inner(),
        Err(status) if args.decision.is_none() => {
            return Err(CliError::from(status).with_context("the inference log cannot be searched"));
        }
        Err(status) => ExplainPredictionsResponse {
            notes: vec![unread_reason(&status)],
            ..ExplainPredictionsResponse::default()
        },
    };

    let first = record.predictions.first().map(prediction_record::columns).unwrap_or_default();
    let Some(decision) = args.decision.as_deref().or_else(|| first.get("decision")?.as_str()) else {
        return Err(CliError::No(escaped(&record.notes.join("; "))));
    };
    let request = ExplainRequest { decision: decision.to_owned(), ..ExplainRequest::default() };
    let routing = match client.explain(request).await {
        Ok(response) => Some(response.into_inner()),
        Err(status) if record.predictions.is_empty() => return Err(status.into()),
        Err(status) => {
            record.notes.push(format!("the routing is not known: {}", status.message()));
            None
        }
    };

    if is_text {
        return print_text(&record, routing.as_ref());
    }
    let ExplainPredictionsResponse { model, matches, notes, predictions } = record;
    let routing = routing.unwrap_or_else(|| Explanation { model, ..Explanation::default() });
    let predictions = predictions.iter().map(prediction_record::document).collect();
    output::print_document(args.output, &RecordDocument { routing, matches, notes, predictions })
}

fn unread_reason(status: &Status) -> String {
    match status.code() {
        Code::Unimplemented => {
            "this node's release shows only the routing; upgrade it to see the logged row".to_owned()
        }
        _ => format!("the logged row cannot be read: {}", status.message()),
    }
}

fn print_text(record: &ExplainPredictionsResponse, routing: Option<&Explanation>) -> Result<(), CliError> {
    let mut text = routing.map(lines).unwrap_or_default();
    if let Some(first) = record.predictions.first() {
        let titles = ["routing"].into_iter().chain(std::iter::repeat(""));
        let routing = titles.zip(&text).map(|(title, line)| titled(title, line));
        text = prediction_record::lines(first).into_iter().chain(routing).collect();
    }
    if record.matches > 1 {
        let others = record.matches - 1;
        let rows = if others == 1 { "row matches" } else { "rows match" };
        text.push(format!("{others} more {rows}; choose one with its id and --row, or list 20 with -o json"));
    }

    output::print_line(&text.join("\n"))?;
    if !record.notes.is_empty() {
        output::note(&format!("note: {}", escaped(&record.notes.join("; "))));
    }
    Ok(())
}

fn lines(explanation: &Explanation) -> Vec<String> {
    let mut lines = vec![headline(explanation)];
    let numbered = (1..).zip(&explanation.steps);
    lines.extend(numbered.map(|(number, step): (u32, _)| format!("  {number}. {}", step.says)));
    lines
}

fn headline(explanation: &Explanation) -> String {
    let Explanation { model, version, epoch, propensity, .. } = explanation;
    if explanation.steps.iter().any(|step| step.kind == "job") {
        return format!("model {model}: a batch job, which does not use the traffic split");
    }
    if version.is_empty() {
        return format!("model {model}: the version that the request named, at revision {epoch}");
    }
    let mut line = format!("model {model}: version {version} at revision {epoch}, propensity {propensity}");
    if !explanation.rollout.is_empty() {
        line.push_str(&format!(", rollout {}", explanation.rollout));
    }
    if !explanation.arm.is_empty() {
        line.push_str(&format!(", arm {}", explanation.arm));
    }
    line
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::ExplainStep;

    use super::*;

    #[test]
    fn an_explanation_begins_with_the_answer_and_counts_its_steps() {
        let step = |description: &str| ExplainStep { says: description.to_owned(), ..ExplainStep::default() };
        let answer = Explanation {
            model: "digits".into(),
            epoch: 12,
            version: "v2".into(),
            propensity: 0.2,
            rollout: "ab".into(),
            arm: "treatment".into(),
            steps: vec![step("first"), step("second")],
            ..Explanation::default()
        };
        assert_eq!(
            lines(&answer),
            [
                "model digits: version v2 at revision 12, propensity 0.2, rollout ab, arm treatment",
                "  1. first",
                "  2. second"
            ]
        );
    }
}
