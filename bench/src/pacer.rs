//! Sleeps until a given time, with microsecond accuracy. tokio's own timer has an accuracy of milliseconds,
//! so an open loop would send its requests in bursts.

use std::io;
use std::time::{Duration, Instant};

#[cfg(target_os = "linux")]
use tokio::io::AsyncReadExt;

/// Each thread has its own pacer.
pub(crate) struct Pacer {
    #[cfg(target_os = "linux")]
    /// A timerfd can be read like a pipe, and tokio supports pipes without `unsafe`.
    timer: tokio::net::unix::pipe::Receiver,
}

#[cfg(target_os = "linux")]
impl Pacer {
    /// Needs a tokio runtime. Fails if there are no more file descriptors.
    pub(crate) fn new() -> io::Result<Self> {
        use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};

        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        Ok(Self { timer: tokio::net::unix::pipe::Receiver::from_owned_fd_unchecked(timer)? })
    }

    /// Returns at once if `moment` has passed. Cancel-safe.
    pub(crate) async fn sleep_until(&mut self, moment: Instant) -> io::Result<()> {
        loop {
            let wait = moment.saturating_duration_since(Instant::now());
            if wait.is_zero() {
                return Ok(());
            }
            self.arm(wait)?;
            // The clock decides whether the time has come, not the number of expiries that is read here. That
            // number has 8 bytes. The buffer is larger, so that tokio learns that no more data is available.
            let _bytes = self.timer.read(&mut [0; 16]).await?;
        }
    }

    fn arm(&self, wait: Duration) -> io::Result<()> {
        use rustix::time::{Itimerspec, TimerfdTimerFlags, Timespec, timerfd_settime};

        let never = Timespec { tv_sec: 0, tv_nsec: 0 };
        let once = Timespec {
            tv_sec: i64::try_from(wait.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: i64::from(wait.subsec_nanos()),
        };
        let setting = Itimerspec { it_interval: never, it_value: once };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &setting)?;
        Ok(())
    }
}

#[cfg(not(target_os = "linux"))]
impl Pacer {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {})
    }

    /// Without a timerfd, the accuracy is a millisecond.
    pub(crate) async fn sleep_until(&mut self, moment: Instant) -> io::Result<()> {
        tokio::time::sleep_until(moment.into()).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn it_never_wakes_early_and_a_past_moment_costs_nothing() {
        let mut pacer = Pacer::new().unwrap();
        let begin = Instant::now();
        pacer.sleep_until(begin).await.unwrap();
        for step in 1..=20_u32 {
            let moment = begin + Duration::from_micros(700) * step;
            pacer.sleep_until(moment).await.unwrap();
            assert!(Instant::now() >= moment);
        }
    }
}
