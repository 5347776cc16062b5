//! Writes to a route that has a fence. The cluster answers once the write is in force on all nodes. Until
//! then, the command shows which nodes it waits for.

use std::future::Future;
use std::time::{Duration, Instant};

use starling_api::client::connection::Channel;
use starling_api::route_text::waits_for;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{ListRequest, RouteFence, WriteResponse};
use tonic::{Code, Response, Status};

use super::{CliError, output};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Repeats the write with the same request id while a fence delays it, for `timeout` at most.
pub async fn write<F>(
    client: &AdminClient<Channel>,
    model: &str,
    timeout: Duration,
    call: impl Fn(AdminClient<Channel>) -> F,
) -> Result<WriteResponse, CliError>
where
    F: Future<Output = Result<Response<WriteResponse>, Status>>,
{
    let deadline = Instant::now() + timeout;
    let mut said = Vec::new();
    loop {
        let answer = call(client.clone());
        tokio::pin!(answer);
        let answer = loop {
            tokio::select! {
                answer = &mut answer => break answer,
                () = tokio::time::sleep(LOOK_EVERY) => say_news(client, model, &mut said).await,
            }
        };
        match answer {
            Ok(answer) => return Ok(answer.into_inner()),
            Err(status) if status.code() == Code::DeadlineExceeded && Instant::now() < deadline => {
                if fence(client, model).await.is_none_or(|fence| fence.settled) {
                    return Err(status.into());
                }
            }
            Err(status) => return Err(status.into()),
        }
    }
}

/// Prints to standard error which nodes the write waits for, if they have changed.
async fn say_news(client: &AdminClient<Channel>, model: &str, said: &mut Vec<String>) {
    let waits_for = fence(client, model).await.map(|fence| waits_for(&fence)).unwrap_or_default();
    if waits_for != *said {
        for line in &waits_for {
            output::remark(&format!("model {model}: waits for {line}"));
        }
        *said = waits_for;
    }
}

/// Returns the fence as the connected node knows it. Any node will do, because all of them wait for the same
/// entries.
async fn fence(client: &AdminClient<Channel>, model: &str) -> Option<RouteFence> {
    let request = ListRequest { model: model.to_owned(), stale: true };
    let models = client.clone().list_models(request).await.ok()?.into_inner().models;
    models.into_iter().find(|known| known.name == model)?.route?.fence
}
