//! `starling status`: shows the current problems on one screen. A finding's signal is the metric or condition that
//! revealed it.

use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use starling_api::client::connection::admin;
use starling_proto::admin::{Finding, OverviewRequest, OverviewResponse};
use starling_resources::duration::rounded;
use starling_strings::shorten;

use crate::output::{self, OutputFormat};
use crate::{CliError, duration};

/// Maximum number of findings that are shown for each signal. `-o wide` shows all of them in full.
const DISPLAYED_MAX: usize = 5;
/// Length to which the reason of a finding is truncated, including the `…`.
const CHARACTERS_MAX: usize = 241;
/// `--wait` ignores these findings. They are about users' data and settings, so waiting does not end them, and those
/// that a new release makes would stop a rolling upgrade at its first node.
const NOT_AWAITED: [&str; 6] =
    ["badData", "invalidSchedule", "jobHasBadRows", "jobNeedsMap", "qualityFailing", "versionFault"];

/// Options of `starling status`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  starling status --watch\n  starling status --wait --timeout 5m")]
pub struct StatusArgs {
    /// Keep refreshing the screen
    #[arg(short, long)]
    watch: bool,
    /// Exit with 1 if there is a finding
    #[arg(long, conflicts_with_all = ["watch", "wait"])]
    exit_code: bool,
    /// Wait until the cluster and all nodes are healthy
    #[arg(long, conflicts_with = "watch")]
    wait: bool,
    /// Time after which --wait prints the findings and exits with 6
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration::wait, requires = "wait")]
    timeout: Duration,
    /// Refresh interval for --watch and --wait
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = duration::wait)]
    interval: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

pub async fn run(server: &str, args: StatusArgs) -> Result<(), CliError> {
    if args.wait {
        return wait_until_healthy(server, &args).await;
    }
    if !args.watch {
        let overview = fetch_status(server).await?;
        print(&overview, args.output)?;
        let fails = args.exit_code && !overview.findings.is_empty();
        return if fails { Err(CliError::No("the cluster has findings".to_owned())) } else { Ok(()) };
    }
    loop {
        let call = fetch_status(server).await;
        // Moves the cursor to the corner and clears the screen.
        output::print_text("\x1b[H\x1b[J")?;
        match call {
            Ok(overview) => print(&overview, args.output)?,
            Err(error) => output::print_line(&format!("{error}; trying again"))?,
        }
        tokio::time::sleep(args.interval).await;
    }
}

async fn wait_until_healthy(server: &str, args: &StatusArgs) -> Result<(), CliError> {
    let mut last = Err(CliError::TimedOut("the node has not responded".to_owned()));
    let poll = async {
        loop {
            match fetch_status(server).await {
                Ok(overview) if is_healthy(&overview) => return Ok(overview),
                Err(error) if !error.is_transient() && !matches!(error, CliError::TimedOut(_)) => {
                    return Err(error);
                }
                other => last = other,
            }
            tokio::time::sleep(args.interval).await;
        }
    };
    if let Ok(overview) = tokio::time::timeout(args.timeout, poll).await {
        return print(&overview?, args.output);
    }
    let problem = match last {
        Ok(overview) => {
            print(&overview, args.output)?;
            "the cluster is not healthy".to_owned()
        }
        Err(error) => error.to_string(),
    };
    Err(CliError::TimedOut(format!("--timeout has passed: {problem}")))
}

fn is_healthy(overview: &OverviewResponse) -> bool {
    overview.nodes_alive == overview.nodes && !overview.findings.iter().any(is_awaited)
}

/// An alert about a caller is one on `badData`, the only signal that has such subjects.
fn is_awaited(finding: &Finding) -> bool {
    !NOT_AWAITED.contains(&finding.signal.as_str()) && finding.kind != "caller"
}

async fn fetch_status(server: &str) -> Result<OverviewResponse, CliError> {
    Ok(admin(server).await?.overview(OverviewRequest::default()).await?.into_inner())
}

/// Current time by the leader's clock, which evaluates alerts and ends silences.
pub(super) async fn leaders_time(server: &str) -> Result<Timestamp, CliError> {
    Ok(time_of(&fetch_status(server).await?))
}

/// The leader's time, or that of this machine if it is not known.
fn time_of(overview: &OverviewResponse) -> Timestamp {
    let micros = overview.leader_unix_us.and_then(|micros| i64::try_from(micros).ok());
    micros.and_then(|micros| Timestamp::from_microsecond(micros).ok()).unwrap_or_else(Timestamp::now)
}

fn print(overview: &OverviewResponse, format: OutputFormat) -> Result<(), CliError> {
    match format {
        OutputFormat::Table | OutputFormat::Wide => output::print_wrapped(&lines(
            overview,
            format == OutputFormat::Wide,
            time_of(overview).as_second(),
        )),
        OutputFormat::Json | OutputFormat::Yaml => output::print_document(format, overview),
    }
}

/// `now` is in seconds since the Unix epoch.
fn lines(overview: &OverviewResponse, is_wide: bool, now: i64) -> Vec<String> {
    let rate = overview.requests_per_second;
    let rate = rate.map_or_else(String::new, |rate| format!(", {rate:.1} requests per second"));
    let OverviewResponse { nodes, nodes_alive, models, .. } = overview;
    let pluralize =
        |count: u32, noun: &str| if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") };
    let traffic = format!(
        "{nodes_alive} of {} alive, {}{rate}",
        pluralize(*nodes, "node"),
        pluralize(*models, "model")
    );
    if overview.findings.is_empty() {
        return vec![format!("nothing is wrong: {traffic}")];
    }

    let (displayed_max, characters_max) =
        if is_wide { (usize::MAX, usize::MAX) } else { (DISPLAYED_MAX, CHARACTERS_MAX) };
    let mut rows = Vec::new();
    let mut reasons = Vec::new();
    for group in overview.findings.chunk_by(|finding, next| finding.signal == next.signal) {
        for finding in group.iter().take(displayed_max) {
            let Finding { signal, about, why: reason, command, .. } = finding;
            let reason = format!("{}{}", shorten(reason, characters_max), describe_onset(finding, now));
            rows.push(vec![signal.clone(), about.clone(), command.clone()]);
            reasons.push(reason);
        }

        if group.len() > displayed_max {
            let more = format!("{} more", group.len() - displayed_max);
            rows.push(vec![group[0].signal.clone(), more, "starling status -o wide".to_owned()]);
            reasons.push(String::new());
        }
    }

    let mut lines = output::lines_with_reasons(&["signal", "about", "details"], rows, &reasons);
    lines.extend([String::new(), traffic]);
    lines
}

/// Describes when a problem started, and what changed shortly before.
fn describe_onset(finding: &Finding, now: i64) -> String {
    let seconds = |micros: u64| i64::try_from(micros / 1_000_000).unwrap_or(i64::MAX);
    let Some(since) = finding.since_unix_us.map(seconds) else { return String::new() };
    let change = finding.change.as_ref().map(|change| {
        let elapsed = rounded((since - seconds(change.unix_us)).max(0));
        format!(", {elapsed} after a change: {}", change.words)
    });
    format!(" (for {}{})", rounded((now - since).max(0)), change.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::Change;

    use super::*;

    #[test]
    fn a_healthy_cluster_is_one_line_and_each_finding_has_its_command() {
        let well = OverviewResponse {
            nodes: 3,
            nodes_alive: 3,
            models: 1,
            requests_per_second: Some(12.34),
            findings: vec![],
            leader_unix_us: None,
        };

        assert_eq!(
            lines(&well, false, 0),
            ["nothing is wrong: 3 of 3 nodes alive, 1 model, 12.3 requests per second"]
        );

        let down = Finding {
            signal: "nodeDown".into(),
            about: "node 1003".into(),
            why: "the node is unreachable".into(),
            command: "starling describe node 1003".into(),
            since_unix_us: Some(1_000_000_000),
            change: Some(Change {
                log_index: 7,
                unix_us: 880_000_000,
                words: "node 1003 is drained: it gets no work".into(),
            }),
            ..Finding::default()
        };

        let ill =
            OverviewResponse { nodes_alive: 2, requests_per_second: None, findings: vec![down], ..well };

        assert_eq!(
            lines(&ill, false, 1_840),
            [
                "SIGNAL    ABOUT      DETAILS",
                "nodeDown  node 1003  starling describe node 1003",
                "  the node is unreachable (for 14m, 2m after a change: node 1003 is drained: it gets no work)",
                "",
                "2 of 3 nodes alive, 1 model",
            ]
        );
    }

    #[test]
    fn a_thousand_findings_of_one_signal_do_not_hide_the_others() {
        let finding = |signal: &str, number: usize| Finding {
            signal: signal.into(),
            about: format!("model m{number}"),
            why: "x".repeat(500),
            command: "c".into(),
            ..Finding::default()
        };
        let mut findings: Vec<Finding> = (0..1_000).map(|number| finding("errorRatio", number)).collect();
        findings.push(finding("turnedAwayRatio", 7));
        let answer = OverviewResponse { findings, ..OverviewResponse::default() };
        let formatted = lines(&answer, false, 0);
        assert_eq!(formatted.len(), 16);
        assert_eq!(formatted[11], "errorRatio       995 more  starling status -o wide");
        assert_eq!(formatted[12], "turnedAwayRatio  model m7  c");
        assert_eq!(formatted[13], format!("  {}…", "x".repeat(240)));
        assert_eq!(lines(&answer, true, 0).len(), 2_005);
    }
}
