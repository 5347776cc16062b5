//! `starling alert`: tests alerts, shows their history, and silences them for a time.

mod history;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use futures::StreamExt;
use serde_json::Value;
use starling_api::client::connection::new_request_id;
use starling_connectors::lookups::Inputs;
use starling_control::catalog::KINDS;
use starling_control::teams::Team;
use starling_monitoring::alerts::{Alert, Silence};
use starling_monitoring::inference_log::Capture;
use starling_proto::admin::{
    GetResourceRequest, PutResourceRequest, TestAlertRequest, TestAlertResponse, TestContactRequest,
};
use starling_resources::pass_through::PassThrough;
use starling_resources::{Document, Kind};

use super::status::leaders_time;
use crate::commands::models::apply;
use crate::resource::resources;
use crate::{CliError, duration, output};

/// Number of documents that are checked at the same time.
const CHECKED_AT_ONCE_MAX: usize = 32;

#[derive(Debug, Subcommand)]
pub enum AlertCommand {
    /// Evaluate an alert now and show whether it would fire, without notifying anyone
    #[command(after_help = "\
Examples:
  starling alert test errors
  starling alert test --file errors.yaml
  starling alert test errors --contacts")]
    Test {
        /// Name of an existing alert
        #[arg(required_unless_present = "file")]
        name: Option<String>,
        /// Test the alerts in a manifest, applied or not; - reads standard input
        #[arg(short, long, conflicts_with = "name")]
        file: Option<PathBuf>,
        /// Also send a test notification to the alert's contacts
        #[arg(long)]
        contacts: bool,
    },
    /// Mute the notifications of an alert for a while; it is still evaluated and shown
    #[command(after_help = "\
Examples:
  starling alert silence errors --for 2h --comment 'digits moves today'
  starling alert silence errors --for 1d --only 'digits-*'
  starling delete silence errors")]
    Silence {
        /// Name of the alert; `*` matches any text
        name: String,
        /// How long the silence lasts, such as 2h
        #[arg(long = "for", value_name = "DURATION", value_parser = duration::wait)]
        lasts: Duration,
        /// Silence only the models, nodes or other subjects with this name
        #[arg(long, value_name = "NAME")]
        only: Option<String>,
        /// Reason for the silence
        #[arg(long, default_value = "", hide_default_value = true)]
        comment: String,
    },
    /// Show when alerts were pending, firing and resolved, and which contacts were notified
    #[command(after_help = "Example: starling alert history errors --since 1d")]
    History {
        /// Name of the alert; all alerts if omitted
        #[arg(default_value = "", hide_default_value = true)]
        name: String,
        /// Show only this recent period, such as 1d
        #[arg(long, value_name = "DURATION", value_parser = duration::wait)]
        since: Option<Duration>,
    },
}

pub async fn run(server: &str, command: AlertCommand) -> Result<(), CliError> {
    match command {
        AlertCommand::Test { name, file, contacts } => {
            let documents = match (name, file) {
                (Some(name), _) => {
                    let request = GetResourceRequest { kind: Alert::NAME.to_owned(), name, stale: false };
                    vec![resources(server).await?.get_resource(request).await?.into_inner().document]
                }
                (None, file) => apply::read_alerts(&file.unwrap_or_default())?,
            };
            test(server, &documents, contacts).await
        }
        AlertCommand::Silence { name, lasts: duration, only, comment } => {
            silence(server, &name, duration, only, &comment).await
        }
        AlertCommand::History { name, since } => history::run(server, name, since).await,
    }
}

async fn test(server: &str, documents: &[String], contacts: bool) -> Result<(), CliError> {
    let mut client = resources(server).await?;
    let mut contact_names = BTreeSet::new();
    for document in documents {
        let fields: Value = serde_json::from_str(document).unwrap_or_default();
        let notify = fields["spec"]["notify"].as_array().into_iter().flatten();
        contact_names.extend(notify.filter_map(Value::as_str).map(str::to_owned));

        if documents.len() > 1 {
            output::print_done(&format!(
                "alert {}:",
                fields["metadata"]["name"].as_str().unwrap_or_default()
            ))?;
        }

        let request = TestAlertRequest { document: document.clone() };
        let TestAlertResponse { readings, problem } = client.test_alert(request).await?.into_inner();
        if !problem.is_empty() {
            output::print_done(&format!("the alert cannot fire: {problem}"))?;
        } else if readings.is_empty() {
            output::print_done("the condition is not met for anything now")?;
        }

        if readings.is_empty() {
            continue;
        }

        let row = |reading: starling_proto::admin::test_alert_response::Reading| {
            let holds = match reading.holds {
                Some(true) => "yes",
                Some(false) => "no",
                None => "no data",
            };
            vec![reading.about, holds.to_owned(), reading.says]
        };
        output::print_table(&["about", "condition met", "value"], readings.into_iter().map(row).collect())?;
    }

    let mut failed = Vec::new();
    if contacts {
        for name in contact_names {
            let answer = client.test_contact(TestContactRequest { name: name.clone() }).await;
            let problem = answer
                .map_or_else(|status| status.message().to_owned(), |result| result.into_inner().problem);
            match problem.as_str() {
                "" => output::print_done(&format!("contact {name}: notified"))?,
                problem => failed.push(format!("contact {name} was not notified: {problem}")),
            }
        }
    }

    if failed.is_empty() { Ok(()) } else { Err(CliError::No(failed.join("; "))) }
}

/// Prints the cluster's warnings about applied documents, such as an alert that matches no model. Call it after
/// all documents are written, because one may provide what another needs.
pub(crate) async fn warn_about(server: &str, documents: &[Document]) -> Result<(), CliError> {
    let may_warn = |resource: &&Document| {
        [Alert::NAME, Silence::NAME, Capture::NAME, Inputs::NAME, PassThrough::NAME, Team::NAME]
            .contains(&resource.key.kind.as_str())
    };
    if !documents.iter().any(|resource| may_warn(&resource)) {
        return Ok(());
    }
    let client = resources(server).await?;
    let checks = documents.iter().filter(may_warn).map(|resource| {
        let mut client = client.clone();
        let document = resource.text.to_string();
        let request = PutResourceRequest { document, dry_run: true, ..PutResourceRequest::default() };
        async move { client.put_resource(request).await }
    });
    let mut answers = futures::stream::iter(checks).buffered(CHECKED_AT_ONCE_MAX);
    while let Some(answer) = answers.next().await {
        // Errors are ignored. The dry run needs write permission, which the caller may lack for an unchanged document.
        let notice = answer.map(|answer| answer.into_inner().notice).unwrap_or_default();
        if !notice.is_empty() {
            output::note(&format!("warning: {notice}"));
        }
    }
    Ok(())
}

async fn silence(
    server: &str,
    alert: &str,
    duration: Duration,
    only: Option<String>,
    comment: &str,
) -> Result<(), CliError> {
    let now = leaders_time(server).await?;
    let until = now.checked_add(duration).and_then(|until| until.round(jiff::Unit::Second));
    let until = until.map_err(|error| CliError::Local(format!("--for: {error}")))?;
    let (name, document) = Silence::declare(alert, only.as_deref(), until, comment);
    let request = PutResourceRequest {
        document: document.to_string(),
        expected_revision: None,
        dry_run: false,
        request_id: new_request_id(),
    };
    resources(server).await?.put_resource(request).await?;
    warn_about(server, Document::read(document, KINDS).ok().as_slice()).await?;
    output::print_done(&format!(
        "alert {alert} is silenced until {until}; `starling delete silence {name}` ends the silence"
    ))
}
