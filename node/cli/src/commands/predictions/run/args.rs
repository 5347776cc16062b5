//! The flags of `starling run`.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::PossibleValue;
use starling_api::version_settings::ModelOptions;
use starling_engine::devices::Device;
use starling_jobs::{CallOptions, Format, Write};
use starling_rows::mapping::MapOptions;
use starling_rows::source::CsvFormatOptions;
use starling_serving::MAX_BATCH_MAX;

use super::explained::FactorArgs;
use crate::CliError;
use crate::arguments::enum_arg::enum_parser;
use crate::arguments::parameter_arg::{ParameterArg, name_and_value};

const EXAMPLES: &str = "\
Columns are matched to model inputs by name. If the model has one input for a
whole row, it gets the remaining numeric columns, except those named by --keep.
All columns are copied to the output, unless --keep selects some.
Examples:
  starling run churn.onnx --from customers.csv --dry-run
  starling run churn.onnx --from customers.csv --to scores.parquet --keep id
  starling run ./churn/ --from customers.csv --to scores.parquet
  starling run churn --from 'data/*.parquet' --to scores/ --where 'age > 18'
  starling run digits.onnx --from images.parquet --to - --map pixels=X
  starling run ./classifier/ --from photos/ --to labels.csv
  starling run churn --from s3://lake/new/ --to s3://lake/scores/ --on-cluster
  starling run churn --query 'SELECT inputs.* FROM churn' --to replay.parquet";

#[derive(Debug, Args)]
// `--version` names the model's version here.
#[command(disable_version_flag = true, after_help = EXAMPLES)]
pub struct RunArgs {
    /// A model file or folder, or the name of a deployed model
    pub(super) model: String,
    /// Further steps, which run after the first in this order, as a pipeline
    #[arg(value_name = "FILE")]
    pub(super) later_steps: Vec<String>,
    /// Input files, patterns or folders (Parquet, Avro, CSV, JSON Lines or images); - reads standard input
    #[arg(long, value_name = "FILE", required_unless_present = "query", num_args = 1..)]
    pub(super) from: Vec<String>,
    /// Output file, folder/ or Delta table; - writes to standard output
    #[arg(long, value_name = "FILE", required_unless_present = "dry_run")]
    pub(super) to: Option<String>,
    /// Input columns to copy to the output [default: all]
    #[arg(long, value_name = "COLUMN,…", value_delimiter = ',')]
    pub(super) keep: Option<Vec<String>>,
    /// Map one or more columns to a model input
    #[arg(long, value_name = "COLUMN,…=INPUT", value_parser = map_of)]
    pub(super) map: Vec<(Vec<String>, String)>,
    /// A request parameter for a Python or MLflow model, the same for all rows. May be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = name_and_value)]
    pub(super) param: Vec<ParameterArg>,
    /// Further scores of a scikit-learn model to add to its outputs: decision_function, score_samples
    #[arg(long, value_name = "SCORE,…", value_delimiter = ',')]
    pub(super) scores: Vec<String>,
    /// Score only rows that match this SQL condition
    #[arg(long, value_name = "CONDITION", conflicts_with = "query")]
    pub(super) r#where: Option<String>,
    /// Score the result of this SQL query, in which --from is the table `input`. Without --from, the query
    /// reads the inference log, as `starling query` does
    #[arg(long, value_name = "SELECT")]
    pub(super) query: Option<String>,
    /// Maximum number of rows to score
    #[arg(long, value_name = "ROWS")]
    pub(super) limit: Option<usize>,
    /// Columns of CSV and JSON files to read as strings, even if they look like numbers
    #[arg(long, value_name = "COLUMN,…", value_delimiter = ',')]
    pub(super) text: Vec<String>,
    /// CSV options, if they are not detected correctly: delimiter=';' decimal=, names=no quotes=no
    /// encoding=windows-1252 missing='?', and sheet=NAME for a workbook
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    pub(super) csv: Vec<(String, String)>,
    /// For a Kafka topic: the field of each message that holds the row, such as after
    #[arg(long, value_name = "FIELD")]
    pub(super) value: Option<String>,
    /// For a Kafka topic: while a feature store fails, wait for it, or give inputs their defaults [default: wait]
    #[arg(long, value_name = "ACTION", value_parser = ["wait", "default"])]
    pub(super) on_outage: Option<String>,
    #[command(flatten)]
    pub(super) factors: FactorArgs,
    /// Maximum rows per model call. A value above 1 also declares that rows do not affect each other's
    /// predictions, which custom Python code needs to be batched [default: automatic]
    #[arg(long, value_name = "ROWS", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_BATCH_MAX)))]
    pub(super) max_batch: Option<u32>,
    #[command(flatten)]
    pub(super) options: ModelOptions,
    /// The files of the steps besides `model`
    #[arg(skip)]
    pub(super) other_files: Vec<String>,
    /// The model together with its options, if it has any
    #[arg(skip)]
    pub(super) bundle: Option<String>,
    /// Show the column mapping and the first predictions, and write nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Output format [default: by the file extension; Parquet for folders, CSV for standard output]
    #[arg(long, value_parser = enum_parser::<Format>(["parquet", "csv", "ndjson", "avro", "delta"]))]
    pub(super) format: Option<Format>,
    /// Partition columns of a new Delta table
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    pub(super) partition_by: Vec<String>,
    /// What to do if the output exists [default: replace a file, fail for a table or folder with rows]
    #[arg(long, value_parser = enum_parser::<Write>([
        PossibleValue::new("append").help("Keep the existing rows"),
        PossibleValue::new("replace").help("Replace them once the new output is complete"),
        PossibleValue::new("fail").help("Fail without writing anything"),
    ]))]
    pub(super) write: Option<Write>,
    /// Let a run without rows replace output that has some
    #[arg(long)]
    pub(super) allow_empty: bool,
    /// File for rows that cannot be scored, with the reason [default: next to the output]
    #[arg(long, value_name = "FILE")]
    pub(super) quarantine: Option<PathBuf>,
    /// Fail if more than this number of rows cannot be scored
    #[arg(long, value_name = "ROWS", default_value_t = 0)]
    pub(super) max_errors: u64,
    /// Version of the deployed model [default: the stable one]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) version: String,
    /// Run as a batch job on the cluster; every node must be able to reach the files
    #[arg(long)]
    pub(super) on_cluster: bool,
    /// Name of the job [default: derived from the model and the input]
    #[arg(long, value_name = "JOB", requires = "on_cluster")]
    pub(super) name: Option<String>,
    /// Write the predictions to the model's inference log, with the columns of --keep
    #[arg(long, requires = "on_cluster")]
    pub(super) capture: bool,
    /// Device to run the model on: cpu, cuda:0 or tensorrt:0
    #[arg(long, default_value = "cpu")]
    pub(super) device: Device,
    /// Allow the code of a deployed Python model to run on this machine, with your permissions
    #[arg(long)]
    pub(super) trust_code: bool,
}

pub(crate) fn map_of(text: &str) -> Result<(Vec<String>, String), String> {
    let (columns, input) = text.rsplit_once('=').ok_or("it must be COLUMN=INPUT, or COLUMN,COLUMN=INPUT")?;
    Ok((columns.split(',').map(|column| column.trim().to_owned()).collect(), input.trim().to_owned()))
}

/// Parses and validates one `KEY=VALUE` of `--csv`.
pub(crate) fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("it must be KEY=VALUE, such as delimiter=';'")?;
    let pair = (key.trim().to_owned(), value.to_owned());
    CsvFormatOptions::new([(pair.0.as_str(), pair.1.as_str())])?;
    Ok(pair)
}

impl RunArgs {
    pub(super) fn csv_options(&self) -> Result<CsvFormatOptions, CliError> {
        let specified = self.csv.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        CsvFormatOptions::new(specified).map_err(|reason| CliError::Local(format!("--csv {reason}")))
    }

    pub(super) fn options(&self) -> MapOptions {
        // `--keep ''` keeps none.
        let named =
            |columns: &Vec<String>| columns.iter().filter(|column| !column.is_empty()).cloned().collect();
        MapOptions { maps: self.map.clone(), keep: self.keep.as_ref().map(named) }
    }

    pub(super) fn call_options(&self) -> CallOptions {
        CallOptions {
            params: self.param.iter().map(|it| (it.name.clone(), it.value.clone())).collect(),
            written: self.param.iter().map(|it| (it.name.clone(), it.written.clone())).collect(),
            scores: self.scores.clone(),
        }
    }

    pub(super) fn model_to_open(&self) -> &str {
        self.bundle.as_ref().unwrap_or(&self.model)
    }

    /// Whether the model is a file, and not a model of the cluster.
    pub(super) fn uses_model_file(&self) -> bool {
        let path = Path::new(&self.model);
        !self.later_steps.is_empty()
            || path.exists()
            || path.extension().is_some_and(|ending| ending == "onnx")
    }

    pub(super) fn uses_topic(&self) -> bool {
        self.from.iter().any(|from| starling_streams::is_topic(from))
    }

    /// Whether standard input, if it has JSON lines, is scored as it arrives and written to standard output.
    pub(super) fn streams_lines(&self) -> bool {
        let is_piped = self.from == ["-"] && self.to.as_deref() == Some("-");
        is_piped && self.is_plain() && matches!(self.format, Some(Format::Ndjson))
    }

    /// Whether all rows are simply scored: no dry run, filter, query, limit or SHAP values.
    pub(super) fn is_plain(&self) -> bool {
        let reads_all_rows = self.r#where.is_none() && self.query.is_none() && self.limit.is_none();
        !self.dry_run && reads_all_rows && self.factors.top.is_none()
    }
}
