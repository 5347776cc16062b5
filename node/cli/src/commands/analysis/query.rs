//! `starling query`: runs SQL over the inference log.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use clap::Args;
use clap::builder::PossibleValue;
use starling_api::client::connection::admin;
use starling_proto::admin::query_response::Part;
use starling_proto::admin::{AnswerFormat, ForgetRequest, ForgetResponse, QueryRequest};
use starling_resources::duration;

use crate::arguments::enum_arg::enum_parser;
use crate::{CliError, output};

const EXAMPLES: &str = "\
Each model with inference logging (`capture`) has a table of its name, with
columns such as time, decision, version, latency_us, inputs, outputs and
parameters. The table `predictions` has the common columns of all models.

Examples:
  starling query 'SELECT model, count(*) FROM predictions GROUP BY model'
  starling query 'SELECT version, avg(latency_us) FROM churn GROUP BY version'
  starling query 'SELECT inputs.* FROM churn' -o parquet > inputs.parquet";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct QueryArgs {
    /// One SELECT statement
    sql: String,
    /// Output format. A table shows the first 1000 rows
    #[arg(short, long, default_value = "table", value_parser = enum_parser::<AnswerFormat>([
        PossibleValue::new("table").help("A table of the first 1000 rows"),
        PossibleValue::new("json").help("An array of objects"),
        PossibleValue::new("csv").help("CSV with a header line"),
        PossibleValue::new("parquet").help("A Parquet file"),
    ]))]
    output: AnswerFormat,
    /// Time limit for the query, at most 10m
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration::wait)]
    timeout: Duration,
    /// Succeed even if the rows of a node cannot be read
    #[arg(long)]
    allow_missing: bool,
}

pub async fn run(server: &str, args: QueryArgs) -> Result<(), CliError> {
    if args.output == AnswerFormat::Parquet && std::io::stdout().is_terminal() {
        return Err(CliError::Local(
            "Parquet is a binary format: write it to a file with > result.parquet".to_owned(),
        ));
    }
    let query = QueryRequest {
        sql: args.sql,
        format: args.output.into(),
        keep_nan: false,
        require_all_rows: !args.allow_missing,
    };
    execute(server, query, args.timeout, |chunk| {
        let mut stdout = std::io::stdout().lock();
        match stdout.write_all(chunk).and_then(|()| stdout.flush()) {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Err(CliError::NobodyReads),
            written => written.map_err(|error| CliError::Local(format!("stdout: {error}"))),
        }
    })
    .await
}

/// Passes the result to `on_chunk` in chunks. Notes about possibly missing rows go to stderr.
pub(crate) async fn execute(
    server: &str,
    query: QueryRequest,
    timeout: Duration,
    mut on_chunk: impl FnMut(&[u8]) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut request = tonic::Request::new(query);
    request.set_timeout(timeout);
    let mut parts = admin(server).await?.query(request).await?.into_inner();
    while let Some(message) = parts.message().await? {
        match message.part {
            Some(Part::Header(header)) => {
                header.notes.iter().for_each(|note| output::note(&format!("note: {note}")))
            }
            Some(Part::Chunk(chunk)) => on_chunk(&chunk)?,
            None => {}
        }
    }
    Ok(())
}

const FORGET_HELP: &str = "\
Conditions of the form `NAME = VALUE` and `NAME IN (VALUE, …)`, also joined by
AND and OR, match values that were logged as hashes or with another type too.

Example: starling forget churn --where \"inputs.customer_id = 'c-17'\"";
const NOT_SEARCHED_NOTE: &str = "not searched: versions and unfinished uploads that a bucket keeps, disks of removed nodes, disk snapshots, the logs of nodes, outputs and quarantine files of jobs, exports and topics";

/// Arguments of `starling forget`.
#[derive(Debug, Args)]
#[command(after_help = FORGET_HELP)]
pub struct ForgetArgs {
    /// Name of the model
    model: String,
    /// Erase the rows that match this SQL condition
    #[arg(long, value_name = "CONDITION")]
    r#where: String,
}

/// Erases rows, and prints how much was removed from each store.
pub async fn forget(server: &str, args: ForgetArgs) -> Result<(), CliError> {
    let request = ForgetRequest { model: args.model.clone(), condition: args.r#where };
    let ForgetResponse { rows, stores, connected_logs } =
        admin(server).await?.forget(request).await?.into_inner();
    let erased = if rows == 1 { "row was erased" } else { "rows were erased" };
    output::print_done(&format!("inference log of {}: {rows} {erased}", args.model))?;
    for store in stores {
        output::print_done(&format!("{}: {}", store.name, store.erased))?;
    }
    if !connected_logs.is_empty() {
        output::note(&format!(
            "note: these connected models have logs too: {}; only the upstream rows that the erased rows name are gone, so search them as well",
            connected_logs.join(", ")
        ));
    }
    output::note(NOT_SEARCHED_NOTE);
    Ok(())
}
