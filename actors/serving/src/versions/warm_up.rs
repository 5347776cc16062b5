//! Runs a session before it is needed, and measures how long runs of different sizes take.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use starling_engine::run_stop::RunStop;
use starling_engine::session::ModelSession;
use starling_engine::time_limit::with_time_limit;

use crate::scheduling::batch_size::{NATIVE_ROWS_MAX, ROWS_MAX, RunTimes, SHORT_RUN};

/// Longest time for measuring, by the same clock as the runs.
const MEASURING_TIME_MAX: Duration = Duration::from_millis(200);
/// Short runs for each size and pass. Only the best run counts, because the others were disturbed.
const RUNS_PER_SIZE: usize = 3;
/// Measurements of all sizes, if there is time.
const PASSES: usize = 4;

/// Runs the session a few times, so that the first request finds it warm. Returns how long runs take (without
/// `batching`, only for one row). If a model refuses made-up rows, it stays cold. Blocking, for
/// `max_run_time` at most.
pub(crate) fn warm_up(session: &mut ModelSession, batching: bool, max_run_time: Duration) -> RunTimes {
    let mut is_warm = false;
    let rows_max = if session.native_bytes().is_some() { NATIVE_ROWS_MAX } else { ROWS_MAX };
    let measured = with_time_limit(max_run_time, |stop| {
        let clock = Clock::of(session);
        let give_up_at = clock.now() + MEASURING_TIME_MAX;
        let mut pass = || {
            RunTimes::measure(if batching { rows_max } else { 1 }, |rows| {
                best_run(session, rows, stop, clock, give_up_at, &mut is_warm)
            })
        };
        let first = pass();
        (1..PASSES).fold(first, |best, _| best.at_best(pass()))
    });
    measured.unwrap_or_else(RunTimes::unknown)
}

/// Warms a session that is like one already measured, with one row and with `rows`. Blocking, for
/// `max_run_time` at most.
pub(crate) fn warm_up_another(session: &mut ModelSession, rows: usize, max_run_time: Duration) {
    with_time_limit(max_run_time, |stop| {
        for rows in [1, rows, 1] {
            session.fill_with_samples(0..rows);
            // If a model refuses made-up rows, it stays cold.
            let _ = session.run(stop);
        }
    });
}

fn best_run(
    session: &mut ModelSession,
    rows: usize,
    stop: &RunStop,
    clock: Clock,
    give_up_at: Duration,
    is_warm: &mut bool,
) -> Option<Duration> {
    let mut best = None;
    for _ in 0..RUNS_PER_SIZE {
        // A run uses up its rows.
        session.fill_with_samples(0..rows);
        let began = clock.now();
        if began >= give_up_at {
            break;
        }
        session.run(stop).ok()?;
        let is_cold = !std::mem::replace(is_warm, true);
        let took = clock.now().saturating_sub(began);
        best = Some(best.map_or(took, |best: Duration| best.min(took)));
        // The next pass repeats a long run, so that the time is enough for all sizes. The very first run is cold.
        if took > SHORT_RUN && !is_cold {
            break;
        }
    }
    best
}

#[derive(Debug, Clone, Copy)]
enum Clock {
    /// CPU time of the thread, which stands still while other threads have the core. Under load, mostly long
    /// runs are interrupted. By any other clock, many rows would therefore seem more expensive than few.
    OfThread,
    /// Time since this moment, for runs in which other threads take part.
    OnTheWall(Instant),
}

impl Clock {
    fn of(session: &ModelSession) -> Self {
        if session.runs_on_one_thread() { Self::OfThread } else { Self::OnTheWall(Instant::now()) }
    }

    fn now(self) -> Duration {
        match self {
            Self::OnTheWall(began) => began.elapsed(),
            Self::OfThread => {
                let now = clock_gettime(ClockId::ThreadCPUTime);
                Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or_default())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE: Duration = Duration::from_millis(30);

    fn measure_a_pause(clock: Clock) -> Duration {
        let began = clock.now();
        std::thread::sleep(PAUSE);
        clock.now() - began
    }

    #[test]
    fn while_others_have_the_core_the_clock_of_the_thread_stands_still() {
        assert!(measure_a_pause(Clock::OfThread) < PAUSE / 2);
        assert!(measure_a_pause(Clock::OnTheWall(Instant::now())) >= PAUSE);
    }
}
