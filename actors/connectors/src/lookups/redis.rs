//! Reads hashes from Redis or Valkey. Each CPU core that serves requests has one connection, which all requests on that
//! core share. "The user" is the Redis account with which the node logs in.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::cluster_async::ClusterConnection;
use redis::{Cmd, Pipeline, RedisError, Value};
use starling_resources::connection::Tls;
use starling_serving::lookups::{EntityId, StoredRow, StoredValue};
use starling_serving::request_schema::key_template::KeyTemplate;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant as Deadline, timeout_at};

use super::redis_link::{CLOSED, Connector, Link, WAIT_TIMEOUT, stay_connected};
use super::spec::RedisSpec;
use super::store::{ReadFailure, for_core, row_of};

pub(super) struct RedisClient {
    template: KeyTemplate,
    timestamp_field: Option<String>,
    /// The state of each core's connection.
    links: Vec<watch::Receiver<Link>>,
    connector: Arc<Connector>,
    /// An id whose key could be read. If all keys of a request are forbidden, this one is tried too, to find out
    /// whether only those keys are forbidden or the user may read nothing at all.
    known_readable_id: OnceLock<EntityId>,
}

type Reply = Result<Value, ReadFailure>;

#[derive(Clone)]
pub(super) enum Connection {
    Server(MultiplexedConnection),
    Cluster(ClusterConnection),
}

impl Connection {
    /// Returns the reply to each command. An error that Redis sends is returned as `Ok(Value::ServerError)`. If one
    /// node of a cluster fails or is too slow, only the commands for that node fail.
    async fn send(self, commands: Vec<Cmd>, until: Deadline) -> Result<Vec<Reply>, ReadFailure> {
        let failure = |error: RedisError| ReadFailure::from(describe(&error));
        match self {
            Self::Server(mut server) => {
                let count = commands.len();
                let mut pipeline = Pipeline::with_capacity(commands.len());
                for command in commands {
                    pipeline.add_command(command);
                }
                let replies = timeout_at(until, server.send_packed_commands(&pipeline, 0, count)).await?;
                Ok(replies.map_err(failure)?.into_iter().map(Ok).collect())
            }
            // In a cluster, all keys of a pipeline must be in one hash slot, so the commands are sent separately. The
            // client still combines the commands for one node when it writes to the socket.
            Self::Cluster(cluster) => {
                let mut replies = vec![Err(ReadFailure::Late); commands.len()];
                let send = |(index, command): (usize, Cmd)| {
                    let mut cluster = cluster.clone();
                    async move { (index, cluster.req_packed_command(&command).await) }
                };
                let mut sent = FuturesUnordered::from_iter(commands.into_iter().enumerate().map(send));
                let receive = async {
                    while let Some((index, reply)) = sent.next().await {
                        // The cluster's client turns error replies into `Err`. Convert them back into replies.
                        replies[index] = reply.or_else(|error| {
                            let server_error =
                                error.clone().into_server_errors().and_then(|all| all.first().cloned());
                            server_error
                                .map(|(_, error)| Value::ServerError(error))
                                .ok_or_else(|| failure(error))
                        });
                    }
                };

                // Commands without a reply by the deadline keep the result `ReadFailure::Late`.
                let _ = timeout_at(until, receive).await;

                Ok(replies)
            }
        }
    }
}

impl RedisClient {
    pub(super) fn connect(
        spec: &RedisSpec,
        tls: Option<Tls>,
        runtimes: &[Handle],
        tasks: &mut JoinSet<()>,
    ) -> Option<Self> {
        let template = KeyTemplate::parse(&spec.key)?;
        let connector = Arc::new(Connector::new(spec, tls));
        let start = |runtime: &Handle| {
            let (sender, link) = watch::channel(Link::Connecting);
            tasks.spawn_on(stay_connected(Arc::clone(&connector), sender), runtime);
            link
        };
        Some(Self {
            template,
            timestamp_field: spec.timestamp_field.clone(),
            links: runtimes.iter().map(start).collect(),
            connector,
            known_readable_id: OnceLock::new(),
        })
    }

    pub(super) fn unreachable_reason(&self) -> Option<String> {
        self.links.iter().find_map(|link| match &*link.borrow() {
            Link::Down(reason) => Some(reason.clone()),
            Link::Connecting | Link::Up(_) => None,
        })
    }

    /// Returns one row for each id. An id whose key is forbidden counts as missing if some other key can be read.
    /// Otherwise the permissions are probably wrong, and its row is an error.
    pub(super) async fn read(
        &self,
        core: Option<usize>,
        ids: &[&EntityId],
        fields: &[String],
        until: Deadline,
    ) -> Result<Vec<Result<StoredRow, ReadFailure>>, ReadFailure> {
        let is_forbidden =
            |reply: &Reply| matches!(reply, Ok(Value::ServerError(error)) if error.code() == "NOPERM");
        let mut replies = self.replies(core, ids, fields, until).await?;
        if let Some(known_readable_id) = self.known_readable_id.get()
            && replies.iter().all(is_forbidden)
        {
            replies = self.replies(core, &[ids, &[known_readable_id]].concat(), fields, until).await?;
        }
        let first_success = replies.iter().position(|reply| matches!(reply, Ok(Value::Array(_))));
        if let Some(id) = first_success.and_then(|at| ids.get(at)) {
            self.known_readable_id.get_or_init(|| (*id).clone());
        }
        let row = |reply: Reply| match first_success {
            Some(_) if is_forbidden(&reply) => {
                Ok(StoredRow::Missing("the user may not read the key of this id"))
            }
            _ => Ok(self.row(reply?)?),
        };
        // `take` drops the reply for `known_readable_id`, if that id was added above.
        Ok(replies.into_iter().take(ids.len()).map(row).collect())
    }

    /// Sends one `HMGET` for each id, all in one write.
    async fn replies(
        &self,
        core: Option<usize>,
        ids: &[&EntityId],
        fields: &[String],
        until: Deadline,
    ) -> Result<Vec<Reply>, ReadFailure> {
        let connection = timeout_at(until, self.connection(core)).await??;
        let name_bytes: usize = fields.iter().chain(&self.timestamp_field).map(String::len).sum();
        let mut commands = Vec::with_capacity(ids.len());
        for id in ids {
            let key = self.template.key(id);
            // The three further arguments are the command's name, the key and the timestamp field.
            let mut command = Cmd::with_capacity(fields.len() + 3, "HMGET".len() + key.len() + name_bytes);
            command.arg("HMGET").arg(key.as_str());
            for field in fields.iter().chain(&self.timestamp_field) {
                command.arg(field.as_str());
            }
            commands.push(command);
        }
        connection.send(commands, until).await
    }

    pub(super) async fn read_all(&self, id: &EntityId) -> Result<Vec<(String, StoredValue)>, String> {
        let mut command = redis::cmd("HGETALL");
        command.arg(self.template.key(id));
        let replies = self.connection(None).await?.send(vec![command], Deadline::now() + WAIT_TIMEOUT).await;
        let reply = replies.and_then(|mut replies| replies.pop().unwrap_or(Ok(Value::Nil)));
        let pairs = match reply.map_err(|failure| failure.text(WAIT_TIMEOUT).to_string())? {
            Value::Map(pairs) => pairs,
            // In version 2 of the protocol, names and values alternate in one list.
            Value::Array(items) => {
                let mut items = items.into_iter();
                std::iter::from_fn(|| items.next().zip(items.next())).collect()
            }
            other => return Err(unexpected(&other)),
        };
        let named = |(name, value): (Value, Value)| {
            Some((String::from_utf8_lossy(&bytes(name)?).into_owned(), bytes(value)?))
        };
        let fields: Vec<(String, Vec<u8>)> = pairs.into_iter().filter_map(named).collect();
        let stamp = fields.iter().find(|(name, _)| Some(name) == self.timestamp_field.as_ref());
        let updated = stamp.and_then(|(_, text)| timestamp(text));
        Ok(fields.into_iter().map(|(name, text)| (name, StoredValue { text, updated })).collect())
    }

    async fn connection(&self, core: Option<usize>) -> Result<Connection, String> {
        let link = for_core(&self.links, core)?;
        if matches!(*link.borrow(), Link::Connecting) {
            // The wait fails if the connecting task has ended. The match below handles that case too.
            let _ = link.clone().wait_for(|link| !matches!(link, Link::Connecting)).await;
        }
        match &*link.borrow() {
            Link::Up(connection) => Ok(connection.clone()),
            Link::Down(reason) => Err(reason.clone()),
            Link::Connecting => Err(CLOSED.to_owned()),
        }
    }

    fn row(&self, reply: Value) -> Result<StoredRow, String> {
        let mut values = match reply {
            Value::Array(values) => values,
            Value::ServerError(error) if error.code() == "WRONGTYPE" => {
                return Ok(StoredRow::Missing("the key of this id is not a hash"));
            }
            Value::ServerError(ref error) if error.code() == "MOVED" => {
                self.connector.note_redirection();
                return Err(unexpected(&reply));
            }
            other => return Err(unexpected(&other)),
        };
        // If there is a timestamp field, it was requested last.
        let stamp = self.timestamp_field.as_ref().and_then(|_| bytes(values.pop()?));
        let updated = stamp.and_then(|text| timestamp(&text));
        Ok(row_of(values.into_iter().map(|value| Some(StoredValue { text: bytes(value)?, updated }))))
    }
}

fn bytes(value: Value) -> Option<Vec<u8>> {
    match value {
        Value::BulkString(bytes) => Some(bytes),
        _ => None,
    }
}

pub(super) fn describe(error: &redis::RedisError) -> String {
    if error.is_connection_dropped() { CLOSED.to_owned() } else { error.to_string() }
}

/// Describes an unexpected reply. For an error, it includes only the code, because the text may contain the key.
pub(super) fn unexpected(reply: &Value) -> String {
    let Value::ServerError(error) = reply else { return "its response is not a hash".to_owned() };
    let advice = match error.code() {
        "NOAUTH" => ": its `url` needs a password",
        "NOPERM" => ": its user may not read this key",
        "LOADING" => ": it is still loading its data",
        "WRONGTYPE" => ": the key is not a hash",
        "MOVED" | "ASK" => ": it is a Redis Cluster, so its user needs the command CLUSTER SLOTS",
        "CLUSTERDOWN" => ": the cluster has no primary for some of its keys",
        _ => "",
    };
    format!("it answered {}{advice}", error.code())
}

/// Reads Unix seconds or RFC 3339. A number that looks like milliseconds is refused: read as seconds, it would lie far
/// in the future, and the value would never count as stale.
pub(super) fn timestamp(text: &[u8]) -> Option<SystemTime> {
    const SECONDS_MAX: f64 = 1e11;
    let text = str::from_utf8(text).ok()?.trim();
    match text.parse::<f64>() {
        Ok(seconds) => {
            (0.0..SECONDS_MAX).contains(&seconds).then(|| UNIX_EPOCH + Duration::from_secs_f64(seconds))
        }
        Err(_) => text.parse::<jiff::Timestamp>().ok().and_then(|time| time.try_into().ok()),
    }
}
