//! Handles termination signals while a command writes. The work is dropped, which deletes its unfinished
//! files.

use tokio::signal::unix::{SignalKind, signal};

use super::CliError;

/// Bit of SIGHUP in the signal masks of `/proc`.
const HANGUP: u64 = 1;

/// Runs the work until it is done, or until Ctrl-C, SIGTERM or SIGHUP. `interruption_note` tells the user what
/// state an interruption leaves behind.
pub async fn unless_interrupted<T>(
    interruption_note: &'static str,
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    tokio::select! {
        // `biased` installs the signal handlers before the work creates a file.
        biased;
        () = interrupted() => Err(CliError::Interrupted(interruption_note)),
        outcome = work => outcome,
    }
}

async fn interrupted() {
    let interrupt = signal(SignalKind::interrupt());
    let terminate = signal(SignalKind::terminate());
    let (Ok(mut interrupt), Ok(mut terminate)) = (interrupt, terminate) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        () = hung_up() => {}
    }
}

/// Waits for SIGHUP. Never returns if the command outlives its terminal, as with `nohup`.
async fn hung_up() {
    let outlives = std::fs::read_to_string("/proc/self/status").is_ok_and(|status| ignores_hangup(&status));
    // A handler would replace the setting of `nohup`, which ignores the signal.
    if outlives {
        return std::future::pending().await;
    }
    match signal(SignalKind::hangup()) {
        Ok(mut hangup) => {
            hangup.recv().await;
        }
        Err(_) => std::future::pending().await,
    }
}

fn ignores_hangup(status: &str) -> bool {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    ignored.is_some_and(|mask| mask & HANGUP != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_under_nohup_outlives_its_terminal() {
        assert!(ignores_hangup("Name:\tstarling\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"));
        assert!(!ignores_hangup("Name:\tstarling\nSigIgn:\t0000000000001000\n"));
        assert!(!ignores_hangup(""));
    }
}
