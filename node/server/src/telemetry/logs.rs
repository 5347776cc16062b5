//! Logs on stderr: pretty on a terminal, one JSON object a line otherwise.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::IsTerminal;
use std::panic::PanicHookInfo;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use super::log_buffer::ModelOfLine;
use super::log_lines::LogLine;
use super::otlp::LogExportLayer;

/// Log levels for libraries. Some of them log ordinary events as warnings: openraft warns at every heartbeat
/// that a dead peer does not respond. Directives of the user take precedence.
const QUIET_LIBRARIES: &str =
    "openraft=error,ort=warn,chitchat=warn,sled=warn,h2=warn,hyper=warn,reqwest=warn,tonic=warn";

/// Starts logging for the whole process. `format` is `auto`, `pretty` or `json`. Lines are also `exported`,
/// if that is not `None`. An error describes the mistake in `level`.
pub fn start_logs(format: &str, level: &str, exported: Option<LogExportLayer>) -> Result<(), String> {
    let filter = filter(level)?;
    let json = match format {
        "json" => true,
        "pretty" => false,
        _ => !std::io::stderr().is_terminal(),
    };
    // The subscriber would report its own errors by `eprintln!`, which panics without a reader.
    let builder =
        tracing_subscriber::fmt().with_env_filter(filter).log_internal_errors(false).with_writer(|| LogLine);
    let outcome = if json {
        let builder = builder.json().flatten_event(true).with_current_span(true).with_span_list(false);
        builder.finish().with(ModelOfLine).with(exported).try_init()
    } else {
        builder
            .with_ansi(std::io::stderr().is_terminal())
            .finish()
            .with(ModelOfLine)
            .with(exported)
            .try_init()
    };
    outcome.map_err(|error| format!("logs cannot be started: {error}"))?;
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

/// Writes panics to the log. The default hook would wait for a reader that hangs.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let backtrace = Backtrace::capture();
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| backtrace.to_string());
    tracing::error!(thread = std::thread::current().name(), %panic, backtrace, "internal error: a thread has panicked");
}

fn filter(level: &str) -> Result<EnvFilter, String> {
    if let Some(word) = invalid_level(level) {
        return Err(format!(
            "key 'log_level': '{word}' is not a level; write error, warn, info, debug, trace or off, or \
             name a target with its level, such as starling_raft=debug"
        ));
    }
    EnvFilter::try_new(directives(level))
        .map_err(|error| format!("key 'log_level' is '{level}', which is not a filter: {error}"))
}

/// Returns a word that stands alone and is not a level. The filter would take it for the only target to log,
/// and drop errors as well.
fn invalid_level(level: &str) -> Option<&str> {
    let alone = level.split(',').filter(|directive| !directive.contains(['=', '[']));
    alone.filter(|word| !word.is_empty()).find(|word| word.parse::<LevelFilter>().is_err())
}

/// A bare level applies to this project's code. A list of directives is kept as it is.
fn directives(level: &str) -> String {
    if level.contains([',', '=']) { level.to_owned() } else { format!("{level},{QUIET_LIBRARIES}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_level_keeps_the_libraries_quiet() {
        assert!(directives("debug").starts_with("debug,openraft=error"));
        assert_eq!(directives("info,openraft=debug"), "info,openraft=debug");
        assert!(EnvFilter::try_new(directives("info")).is_ok());
    }

    #[test]
    fn a_word_that_is_no_level_is_refused_and_the_levels_are_named() {
        for accepted in ["error", "WARN", "off", "info,starling_raft=debug", "openraft=off"] {
            assert!(filter(accepted).is_ok(), "{accepted}");
        }
        for (refused, word) in [("warning", "warning"), ("info,starling_raft", "starling_raft")] {
            let reason = filter(refused).err().unwrap();
            let expected =
                format!("key 'log_level': '{word}' is not a level; write error, warn, info, debug, trace");
            assert!(reason.starts_with(&expected), "{reason}");
        }
        assert!(filter("starling_raft=loud").is_err());
    }
}
