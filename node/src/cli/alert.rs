//! `starling alert`: tests alerts, shows their history, and silences them for a time.

mod history;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use serde_json::Value;
use starling_control::alerts::{Alert, Silence, is_meant};
use starling_control::resources::Kind;
use starling_proto::admin::{GetResourceRequest, PutResourceRequest, TestAlertRequest, TestContactRequest};

use super::connection::new_request_id;
use super::resource::{all, resources};
use super::status::leaders_time;
use super::{CliError, apply, duration, output};

#[derive(Debug, Subcommand)]
pub enum AlertCommand {
    /// Show what it sees now, and whether it would fire; nobody is told
    #[command(after_help = "\
Examples:
  starling alert test errors
  starling alert test --file errors.yaml
  starling alert test errors --contacts")]
    Test {
        /// A declared one
        #[arg(required_unless_present = "file")]
        name: Option<String>,
        /// Test the alerts of a manifest, declared or not; - reads standard input
        #[arg(short, long, conflicts_with = "name")]
        file: Option<PathBuf>,
        /// Try its contacts as well
        #[arg(long)]
        contacts: bool,
    },
    /// Tell nobody of it for a while; it is judged and shown all the same
    #[command(after_help = "\
Examples:
  starling alert silence errors --for 2h --comment 'digits moves today'
  starling alert silence errors --for 1d --only 'digits-*'
  starling delete silence errors")]
    Silence {
        /// Its name; `*` stands for anything
        name: String,
        /// For how long
        #[arg(long = "for", value_name = "DURATION", value_parser = duration::wait)]
        lasts: Duration,
        /// Only for models, nodes or whatever it is about that are called so
        #[arg(long, value_name = "NAME")]
        only: Option<String>,
        /// Why
        #[arg(long, default_value = "", hide_default_value = true)]
        comment: String,
    },
    /// Show when it was pending, fired and was over, who was told, and who was not
    #[command(after_help = "Example: starling alert history errors --since 1d")]
    History {
        /// Its name; without it, of all
        #[arg(default_value = "", hide_default_value = true)]
        name: String,
        /// Only what is no older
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
        AlertCommand::Silence { name, lasts, only, comment } => {
            silence(server, &name, lasts, only, &comment).await
        }
        AlertCommand::History { name, since } => history::run(server, name, since).await,
    }
}

async fn test(server: &str, documents: &[String], contacts: bool) -> Result<(), CliError> {
    let mut client = resources(server).await?;
    let mut named = BTreeSet::new();
    for document in documents {
        let said: Value = serde_json::from_str(document).unwrap_or_default();
        let notify = said["spec"]["notify"].as_array().into_iter().flatten();
        named.extend(notify.filter_map(Value::as_str).map(str::to_owned));
        if documents.len() > 1 {
            output::print_done(&format!("alert {}:", said["metadata"]["name"].as_str().unwrap_or_default()))?;
        }
        let request = TestAlertRequest { document: document.clone() };
        let readings = client.test_alert(request).await?.into_inner().readings;
        if readings.is_empty() {
            output::print_done("there is nothing that it is about now")?;
            continue;
        }
        let row = |reading: starling_proto::admin::test_alert_response::Reading| {
            let holds = match reading.holds {
                Some(true) => "yes",
                Some(false) => "no",
                None => "cannot tell",
            };
            vec![reading.about, holds.to_owned(), reading.says]
        };
        output::print_table(&["about", "holds", "because"], readings.into_iter().map(row).collect())?;
    }
    let mut failed = Vec::new();
    for name in named.into_iter().filter(|_| contacts) {
        let answer = client.test_contact(TestContactRequest { name: name.clone() }).await;
        let problem =
            answer.map_or_else(|status| status.message().to_owned(), |told| told.into_inner().problem);
        match problem.as_str() {
            "" => output::print_done(&format!("contact {name}: told"))?,
            problem => failed.push(format!("contact {name} was not told: {problem}")),
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(CliError::No(failed.join("; "))) }
}

async fn silence(
    server: &str,
    alert: &str,
    lasts: Duration,
    only: Option<String>,
    comment: &str,
) -> Result<(), CliError> {
    let now = leaders_time(server).await?;
    let until = now.checked_add(lasts).and_then(|until| until.round(jiff::Unit::Second));
    let until = until.map_err(|error| CliError::Local(format!("--for: {error}")))?;
    let (name, document) = Silence::declare(alert, only.as_deref(), until, comment);
    let request = PutResourceRequest {
        document: document.to_string(),
        expected_revision: None,
        dry_run: false,
        request_id: new_request_id(),
    };
    let mut client = resources(server).await?;
    client.put_resource(request).await?;
    let known = all(&mut client, "Alert".to_owned(), false).await?;
    if !known.iter().any(|known| is_meant(alert, &known.name)) {
        output::remark(&format!(
            "there is no alert '{alert}' yet; `starling get alerts` lists those that there are"
        ));
    }
    output::print_done(&format!(
        "nobody is told of {alert} until {until}; `starling delete silence {name}` ends it"
    ))
}
