//! Connects to the first of several addresses that responds, as Happy Eyeballs (RFC 8305) does.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_base::BoxFuture;
use kontiki_base::env::Env;

use super::error::ConnectionError;

/// Returns the first success of `attempts`, or the last error. Each starts when an earlier one fails
/// or is slow, so that all have started within `spread`.
pub(super) async fn first_success<T>(
    env: &dyn Env,
    attempts: Vec<BoxFuture<'_, Result<T, ConnectionError>>>,
    spread: Duration,
) -> Result<T, ConnectionError> {
    let delay = spread / u32::try_from(attempts.len().max(1)).unwrap_or(u32::MAX);
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut last_error = ConnectionError::other("there is no address to connect to");
    loop {
        running.extend(waiting.next());
        tokio::select! {
            biased;
            finished = running.next() => match finished {
                Some(Ok(connection)) => return Ok(connection),
                Some(Err(error)) => last_error = error,
                None => return Err(last_error),
            },
            () = env.sleep(delay), if waiting.len() > 0 => {}
        }
    }
}
