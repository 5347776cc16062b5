//! `starling run --on-cluster`: declares a job for the command, starts it and waits for it.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use starling_api::client::connection::{Channel, new_request_id};
use starling_api::job_runs::RunView;
use starling_proto::admin::resources_client::ResourcesClient;
use starling_proto::admin::steer_job_request::Action;
use starling_proto::admin::{GetResourceRequest, PutResourceRequest};
use tonic::{Code, Status};

use super::super::job;
use super::RunArgs;
use crate::resource::resources;
use crate::{CliError, output};

/// Maximum number of jobs whose names differ only in their number.
const SAME_NAME_MAX: u32 = 100;

pub(super) async fn run(server: &str, args: RunArgs) -> Result<(), CliError> {
    let spec = spec(&args)?;
    let mut client = resources(server).await?;
    let (name, revision) = choose_job_name(&mut client, &args, &spec).await?;
    let document = json!({
        "apiVersion": "starling/v1",
        "kind": "Job",
        "metadata": { "name": name },
        "spec": spec,
    });

    let request = PutResourceRequest {
        document: document.to_string(),
        expected_revision: Some(revision),
        dry_run: false,
        request_id: new_request_id(),
    };
    client.put_resource(request).await?;

    if args.from.iter().any(|from| starling_streams::is_topic(from)) {
        // A streaming job starts by itself, unless it was cancelled earlier. The call below covers that case.
        let is_already_running =
            |status: &Status| matches!(status.code(), Code::FailedPrecondition | Code::Aborted);
        match job::control_run(server, &name, Action::Run).await {
            Err(CliError::Refused(status)) if is_already_running(&status) => {}
            started => drop(started?),
        }
        return output::print_done(&format!(
            "job {name} is now running; `starling describe job {name}` shows its progress, \
             `starling job cancel {name}` ends it"
        ));
    }

    let run = job::control_run(server, &name, Action::Run).await?;
    output::note(&format!(
        "run {run} of job {name}; Ctrl-C leaves it alone, `starling job cancel {name}` ends it"
    ));
    job::follow(server, &name, &run).await
}

/// Returns the name for the job, and the revision of the existing job with that name, or 0. An existing job
/// is not replaced if it has a schedule, or if it is working on something else.
async fn choose_job_name(
    client: &mut ResourcesClient<Channel>,
    args: &RunArgs,
    spec: &Value,
) -> Result<(String, u64), CliError> {
    let base = args.name.clone().unwrap_or_else(|| name_of(args));
    for number in 1..=SAME_NAME_MAX {
        let name = if number == 1 { base.clone() } else { format!("{base}-{number}") };
        let request = GetResourceRequest { kind: "Job".to_owned(), name: name.clone(), stale: false };
        let known = match client.get_resource(request).await {
            Ok(known) => known.into_inner(),
            Err(status) if status.code() == Code::NotFound => return Ok((name, 0)),
            Err(status) => return Err(status.into()),
        };
        let existing: Value = serde_json::from_str(&known.document).unwrap_or_default();
        let is_running = RunView::all(&known).iter().any(|view| !view.run.state.is_over());
        let as_list = |value: &Value| if value.is_array() { value.clone() } else { json!([value]) };
        let differs = |name: &str| as_list(&existing["spec"][name]) != as_list(&spec[name]);
        let has_other_work = ["model", "from", "to"].into_iter().any(differs);
        let has_schedule = existing["spec"]["schedule"].is_string();
        let must_be_kept = has_schedule || (is_running && has_other_work);
        if !must_be_kept {
            return Ok((name, known.revision));
        }
        if args.name.is_some() {
            return Err(CliError::No(format!(
                "there is a job {name} that is running or has a schedule \
                 (`starling describe job {name}`); choose another --name, or delete that one first"
            )));
        }
    }

    Err(CliError::Local(format!(
        "there are {SAME_NAME_MAX} jobs with names like {base}; choose another with --name"
    )))
}

fn spec(args: &RunArgs) -> Result<Value, CliError> {
    let local_only_flags = [
        (args.from.iter().any(|from| from == "-"), "--from -"),
        (args.to.as_deref() == Some("-"), "--to -"),
        (args.limit.is_some(), "--limit"),
        (args.dry_run, "--dry-run"),
        (args.max_batch.is_some(), "--max-batch"),
        (args.quarantine.is_some(), "--quarantine"),
    ];
    if let Some((_, flag)) = local_only_flags.iter().find(|(is_given, _)| *is_given) {
        return Err(CliError::Local(format!("{flag} is for runs on this machine, without --on-cluster")));
    }

    // The conversion to a manifest would turn a misspelled `yes` into `false`.
    args.csv_options()?;
    let mut spec = Map::new();
    spec.insert("model".to_owned(), json!(args.model));
    spec.insert("from".to_owned(), args.from.iter().map(|address| absolute(address)).collect());
    spec.insert("to".to_owned(), json!(absolute(args.to.as_deref().unwrap_or_default())));

    let mut add =
        |name: &str, value: Option<Value>| value.and_then(|value| spec.insert(name.to_owned(), value));
    add("version", (!args.version.is_empty()).then(|| json!(args.version)));
    add("maxErrors", (args.max_errors > 0).then(|| json!(args.max_errors)));
    add("allowEmpty", args.allow_empty.then_some(Value::Bool(true)));
    add("query", args.query.as_ref().map(|query| json!(query)));
    add("where", args.r#where.as_ref().map(|condition| json!(condition)));
    add("keep", args.options().keep.map(|columns| json!(columns)));
    add("capture", args.capture.then_some(Value::Bool(true)));
    add("csv", csv(&args.csv));
    add("value", args.value.as_ref().map(|part| json!(part)));
    add("onOutage", args.on_outage.as_ref().map(|action| json!(action)));
    add("params", (!args.param.is_empty()).then(|| json!(args.call_options().params)));
    add("scores", (!args.scores.is_empty()).then(|| json!(args.scores)));
    add("text", (!args.text.is_empty()).then(|| json!(args.text)));
    add("format", args.format.map(|format| json!(format)));
    add("partitionBy", (!args.partition_by.is_empty()).then(|| json!(args.partition_by)));
    add("write", args.write.map(|write| json!(write)));
    let maps: Map<String, Value> =
        args.map.iter().map(|(columns, input)| (input.clone(), json!(columns))).collect();
    add("map", (!maps.is_empty()).then_some(Value::Object(maps)));
    Ok(Value::Object(spec))
}

/// Converts the values of `--csv` to the field of a manifest.
fn csv(specified: &[(String, String)]) -> Option<Value> {
    let mut fields = Map::new();
    for (key, value) in specified {
        match (key.as_str(), fields.get_mut(key)) {
            ("names" | "quotes", _) => {
                drop(fields.insert(key.clone(), json!(value == "yes" || value == "true")))
            }
            ("missing", Some(Value::Array(words))) => words.push(json!(value)),
            ("missing", None) => drop(fields.insert(key.clone(), json!([value]))),
            _ => drop(fields.insert(key.clone(), json!(value))),
        }
    }
    (!fields.is_empty()).then_some(Value::Object(fields))
}

/// Nodes run in other folders, so they need absolute paths.
fn absolute(address: &str) -> String {
    if address.contains("://") {
        return address.to_owned();
    }
    let trailing_slash = if address.ends_with('/') { "/" } else { "" };
    let path = std::path::absolute(address).unwrap_or_else(|_| PathBuf::from(address));
    format!("{}{trailing_slash}", path.display().to_string().trim_end_matches('/'))
}

/// Returns a name such as `churn-customers`: the model, and the last folder or file with a plain name.
fn name_of(args: &RunArgs) -> String {
    let first = args.from.first().map(String::as_str).unwrap_or_default();
    let parts = first
        .split('/')
        .rev()
        .filter(|part| !part.is_empty() && !part.contains(['*', '?', '[', '{', ':', '=']));
    let stem = parts.map(|part| Path::new(part).file_stem().unwrap_or_default().to_string_lossy()).next();
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '_' | '-');
    let source: String = stem.unwrap_or_default().chars().filter(|letter| is_allowed(*letter)).collect();
    if source.is_empty() { args.model.clone() } else { format!("{}-{source}", args.model) }
}
