//! The options that `starling quality` and `starling drift` share: the time range, its periods, and CSV.

use clap::{Args, ValueEnum};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use starling_monitoring::quality::Quality;
use starling_proto::admin::GetResourceRequest;
use starling_resources::Kind;
use starling_resources::periods::{self, PeriodLength};
use starling_tensors::spreadsheet;
use tonic::Code;

use crate::CliError;
use crate::output::{self, OutputFormat};
use crate::resource::resources;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum ReportFormat {
    /// A table
    #[default]
    Table,
    /// A table with more columns
    Wide,
    /// One JSON document
    Json,
    /// One YAML document
    Yaml,
    /// One line for each value, for spreadsheets and pandas
    Csv,
}

impl ReportFormat {
    /// Returns the matching output format for JSON and YAML, and `None` for tables and CSV.
    pub fn document(self) -> Option<OutputFormat> {
        match self {
            Self::Json => Some(OutputFormat::Json),
            Self::Yaml => Some(OutputFormat::Yaml),
            Self::Table | Self::Wide | Self::Csv => None,
        }
    }
}

#[derive(Debug, Args)]
pub struct PeriodArgs {
    /// End of the time range, such as 2026-12-01 (the start of that day) or 2026-12-01T14:00
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Also show each calendar `day`, `week` or `month`, or periods of a length such as 6h
    #[arg(long, value_name = "PERIOD", value_parser = PeriodLength::parse)]
    every: Option<PeriodLength>,
    /// The zone of --until and of calendar periods, such as Europe/Berlin [default: the model's
    /// `quality.labels.timeZone`, or UTC]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
}

#[derive(Debug)]
pub struct ReportPeriods {
    pub until_us: Option<i64>,
    pub every: Option<PeriodLength>,
    pub zone: TimeZone,
}

impl PeriodArgs {
    pub async fn resolve(&self, server: &str, model: &str) -> Result<ReportPeriods, CliError> {
        let name = match &self.time_zone {
            Some(name) => name.clone(),
            None if self.until.is_some() || matches!(self.every, Some(PeriodLength::Calendar(_))) => {
                zone_of_labels(server, model).await?
            }
            None => String::new(),
        };
        let zone =
            periods::time_zone(&name).map_err(|error| CliError::Local(format!("--time-zone: {error}")))?;
        let until = self.until.as_deref().map(|text| {
            let invalid = || {
                CliError::Local(format!(
                    "--until: '{text}' is not a time such as 2026-12-01 or 2026-12-01T14:00"
                ))
            };
            periods::time_in(&zone, text).map(Timestamp::as_microsecond).ok_or_else(invalid)
        });
        Ok(ReportPeriods { until_us: until.transpose()?, every: self.every, zone })
    }
}

/// Returns the time zone that is configured for the model's ground truth labels, or an empty name, which means UTC.
async fn zone_of_labels(server: &str, model: &str) -> Result<String, CliError> {
    let request = GetResourceRequest { kind: Quality::NAME.to_owned(), name: model.to_owned(), stale: true };
    let document = match resources(server).await?.get_resource(request).await {
        Err(status) if status.code() == Code::NotFound => return Ok(String::new()),
        quality => quality?.into_inner().document,
    };
    let document: serde_json::Value = serde_json::from_str(&document).unwrap_or_default();
    Ok(document["spec"]["labels"]["timeZone"].as_str().unwrap_or_default().to_owned())
}

impl ReportPeriods {
    pub fn zone_name(&self) -> String {
        self.zone.iana_name().unwrap_or_default().to_owned()
    }

    /// A time in the zone of the report, to the second.
    pub fn time(&self, unix_us: i64) -> String {
        let time = Timestamp::from_second(unix_us / 1_000_000).unwrap_or_default();
        if self.zone == TimeZone::UTC {
            time.to_string()
        } else {
            time.display_with_offset(self.zone.to_offset(time)).to_string()
        }
    }
}

/// Cells are escaped, so that a spreadsheet does not read them as formulas.
pub fn print_csv(columns: &[&str], rows: &[Vec<String>]) -> Result<(), CliError> {
    let failed =
        |error: &dyn std::error::Error| CliError::Local(format!("the response cannot be written: {error}"));
    let mut writer = csv::Writer::from_writer(Vec::new());
    writer.write_record(columns).map_err(|error| failed(&error))?;
    for row in rows {
        writer
            .write_record(row.iter().map(|cell| spreadsheet::marked(cell).into_owned()))
            .map_err(|error| failed(&error))?;
    }
    let bytes = writer.into_inner().map_err(|error| failed(&error))?;
    output::print_line(String::from_utf8_lossy(&bytes).trim_end_matches('\n'))
}
