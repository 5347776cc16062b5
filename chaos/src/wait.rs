//! Waits for a condition by polling, with a time limit. The error contains the last reason why the condition
//! did not hold.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::time::Instant;

/// For waits that only catch a hang. A limit that checks a promise of the product has its own constant.
pub const HANG_LIMIT: Duration = Duration::from_mins(2);
const POLL_EVERY: Duration = Duration::from_millis(25);

/// Calls `probe` until it returns `Ok`. After `limit`, returns an error with `what` and the last reason. A
/// probe that hangs is ended by the limit too.
pub async fn until<T, F>(what: &str, limit: Duration, mut probe: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let deadline = Instant::now() + limit;
    let mut last_error = None;
    loop {
        match tokio::time::timeout_at(deadline, probe()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => last_error = Some(error),
            Err(_) => {}
        }
        if Instant::now() + POLL_EVERY >= deadline {
            let seconds = limit.as_secs_f64();
            return match last_error {
                Some(error) => Err(error).with_context(|| format!("{what}: not within {seconds:.1} s")),
                None => bail!("{what}: no answer within {seconds:.1} s"),
            };
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}
