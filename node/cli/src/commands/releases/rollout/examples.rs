//! `starling rollout examples`: shows requests of all nodes for which a shadow's response differed.

use clap::Args;
use itertools::Itertools;
use starling_api::client::connection::admin;
use starling_proto::admin::{ShadowExample, ShadowExamplesRequest, SilentNode, TensorExcerpt};

use crate::CliError;
use crate::output::{self, OutputFormat};

const COLUMNS: &[&str] = &["decision", "node", "live", "shadow", "revision", "compared", "differs"];
const WIDE_COLUMNS: &[&str] = &[
    "decision",
    "node",
    "live",
    "shadow",
    "revision",
    "compared",
    "differs",
    "inputs",
    "live outputs",
    "shadow outputs",
];

/// Arguments of `starling rollout examples`.
#[derive(Debug, Args)]
#[command(after_help = "Example: starling rollout examples digits --version v2 -o wide")]
pub struct ExamplesArgs {
    /// Name of a model or a rollout
    #[arg(value_name = "MODEL|ROLLOUT")]
    name: String,
    /// Only this shadow version, by label or number
    #[arg(long, default_value = "", hide_default_value = true)]
    version: String,
    /// How many of the newest requests to show
    #[arg(long, value_name = "COUNT", default_value_t = 32)]
    limit: u32,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

/// Prints the examples, newest first. Names nodes that do not respond on stderr.
pub async fn run(server: &str, args: ExamplesArgs) -> Result<(), CliError> {
    let ExamplesArgs { name, version, limit, output } = args;
    let request = ShadowExamplesRequest { name, version, limit, node_id: 0, all_nodes: true };
    let answer = admin(server).await?.shadow_examples(request).await?.into_inner();
    for SilentNode { node_id, why: reason } in &answer.silent {
        output::note(&format!("warning: node {node_id}: {reason}"));
    }
    let wide = output == OutputFormat::Wide;
    let columns = if wide { WIDE_COLUMNS } else { COLUMNS };
    output::print(output, &answer, columns, |answer| {
        answer.examples.iter().map(|example| row(example, wide)).collect()
    })
}

fn row(example: &ShadowExample, wide: bool) -> Vec<String> {
    let differences =
        example.differences.iter().map(|it| format!("{}: {}", it.output, it.difference)).join("; ");
    let mut row = vec![
        example.decision.clone(),
        example.node_id.to_string(),
        example.live_version.clone(),
        example.shadow_version.clone(),
        example.epoch.to_string(),
        compared(example),
        differences,
    ];
    if wide {
        let tensors = [&example.inputs, &example.live_outputs, &example.shadow_outputs];
        row.extend(tensors.into_iter().map(|tensors| tensors.iter().map(excerpt).join(" ")));
    }
    row
}

fn compared(example: &ShadowExample) -> String {
    let micros = i64::try_from(example.compared_unix_us).unwrap_or(i64::MAX);
    match jiff::Timestamp::from_microsecond(micros) {
        Ok(time) => time.to_string(),
        Err(_) => example.compared_unix_us.to_string(),
    }
}

fn excerpt(tensor: &TensorExcerpt) -> String {
    let end = if tensor.cut { ", …" } else { "" };
    format!("{}=[{}{end}]", tensor.name, tensor.values.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tensor_is_printed_with_the_values_that_were_kept() {
        let values = || vec!["1".to_owned(), "2".to_owned()];
        let tensor =
            |cut| TensorExcerpt { name: "x".to_owned(), values: values(), cut, ..Default::default() };
        assert_eq!(excerpt(&tensor(false)), "x=[1, 2]");
        assert_eq!(excerpt(&tensor(true)), "x=[1, 2, …]");
    }
}
