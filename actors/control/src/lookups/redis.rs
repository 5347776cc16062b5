//! Reads hashes from Redis or Valkey. Each data-plane core has its own connection, which a task on that core opens,
//! drives and checks. The commands of concurrent requests share it.

use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use redis::aio::{AsyncStream, ConnectionLike, MultiplexedConnection};
use redis::cluster_async::ClusterConnection;
use redis::cluster_routing::{RoutingInfo, SingleNodeRoutingInfo};
use redis::{AsyncConnectionConfig, Cmd, ConnectionAddr, Pipeline, RedisError, Value};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use starling_serving::lookups::key_template::KeyTemplate;
use starling_serving::lookups::{EntityId, StoredRow, StoredValue};
use starling_timing::Backoff;
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant as Deadline, sleep, timeout, timeout_at};
use tokio_rustls::TlsConnector;

use super::redis_address::RedisAddress;
use super::redis_topology::{open_cluster, primary};
use super::spec::{Address, DEADLINE_MAX, RedisSpec, SentinelSpec, Tls};
use super::store::{ReadFailure, of_core, row_of, too_slow};
use crate::http::client_config;

/// A connection that does not answer within this time is closed. That also bounds its unanswered commands.
const PATIENCE: Duration = DEADLINE_MAX;
const PING_EVERY: Duration = Duration::from_secs(2);
const RECONNECT_AFTER_MIN: Duration = Duration::from_millis(20);
const RECONNECT_AFTER_MAX: Duration = Duration::from_millis(500);
/// Certificate files are read again for a connection after this time, so they can be renewed.
const TLS_FILES_KEPT_FOR: Duration = Duration::from_secs(10);
/// A cluster counts as down after this many checks in a row, because each asks only one of its nodes.
const CLUSTER_FAILURES_MAX: u32 = 3;
const CLOSED: &str = "the connection was closed";

pub(super) struct RedisClient {
    template: KeyTemplate,
    timestamp_field: Option<String>,
    links: Vec<watch::Receiver<Link>>,
    /// An id whose key could be read. It tells a key that is forbidden from a user who may read nothing.
    readable: OnceLock<EntityId>,
}

/// The state of one connection.
enum Link {
    /// The first attempt has not ended yet.
    Connecting,
    Up(Connection),
    /// Requests fail at once with this reason, while the task tries again.
    Down(String),
}

type Reply = Result<Value, ReadFailure>;

#[derive(Clone)]
enum Connection {
    Server(MultiplexedConnection),
    Cluster(ClusterConnection),
}

impl Connection {
    /// Returns the reply to each command. The error of a server is a reply too. In a cluster, a node that fails or is
    /// late costs only its own commands.
    async fn send(self, commands: Vec<Cmd>, until: Deadline) -> Result<Vec<Reply>, ReadFailure> {
        let failure = |error: RedisError| ReadFailure::from(describe(&error));
        match self {
            Self::Server(mut server) => {
                let (count, mut pipeline) = (commands.len(), Pipeline::with_capacity(commands.len()));
                for command in commands {
                    pipeline.add_command(command);
                }
                let replies = timeout_at(until, server.send_packed_commands(&pipeline, 0, count)).await?;
                Ok(replies.map_err(failure)?.into_iter().map(Ok).collect())
            }
            // A pipeline could have the keys of only one slot. Commands for one node still share their writes.
            Self::Cluster(cluster) => {
                let mut replies = vec![Err(ReadFailure::Late); commands.len()];
                let send = |(place, command): (usize, Cmd)| {
                    let mut cluster = cluster.clone();
                    async move { (place, cluster.req_packed_command(&command).await) }
                };
                let mut sent = FuturesUnordered::from_iter(commands.into_iter().enumerate().map(send));
                let receive = async {
                    while let Some((place, reply)) = sent.next().await {
                        replies[place] = reply.or_else(|error| {
                            let of_server =
                                error.clone().into_server_errors().and_then(|all| all.first().cloned());
                            of_server
                                .map(|(_, error)| Value::ServerError(error))
                                .ok_or_else(|| failure(error))
                        });
                    }
                };
                // Replies that have not come stay late.
                let _ = timeout_at(until, receive).await;
                Ok(replies)
            }
        }
    }
}

struct Connector {
    url: Address,
    sentinel: Option<SentinelSpec>,
    /// Set once a proxy has closed the connection in response to cluster detection.
    knows_no_cluster: AtomicBool,
    tls: Option<Tls>,
    tls_config: Mutex<Option<(Instant, Arc<ClientConfig>)>>,
}

impl RedisClient {
    pub(super) fn connect(
        spec: &RedisSpec,
        tls: Option<Tls>,
        runtimes: &[Handle],
        tasks: &mut JoinSet<()>,
    ) -> Option<Self> {
        let template = KeyTemplate::parse(&spec.key)?;
        let connector = Arc::new(Connector {
            url: spec.url.clone(),
            sentinel: spec.sentinel.clone(),
            knows_no_cluster: AtomicBool::new(spec.sentinel.is_some()),
            tls,
            tls_config: Mutex::default(),
        });
        let start = |runtime: &Handle| {
            let (sender, link) = watch::channel(Link::Connecting);
            tasks.spawn_on(stay_connected(Arc::clone(&connector), sender), runtime);
            link
        };
        Some(Self {
            template,
            timestamp_field: spec.timestamp_field.clone(),
            links: runtimes.iter().map(start).collect(),
            readable: OnceLock::new(),
        })
    }

    pub(super) fn why_unreachable(&self) -> Option<String> {
        self.links.iter().find_map(|link| match &*link.borrow() {
            Link::Down(why) => Some(why.clone()),
            Link::Connecting | Link::Up(_) => None,
        })
    }

    /// An id whose key the user may not read is missing, provided that the user may read another.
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
        if let Some(readable) = self.readable.get().filter(|_| replies.iter().all(is_forbidden)) {
            replies = self.replies(core, &[ids, &[readable]].concat(), fields, until).await?;
        }
        let read = replies.iter().position(|reply| matches!(reply, Ok(Value::Array(_))));
        if let Some(id) = read.and_then(|at| ids.get(at)) {
            self.readable.get_or_init(|| (*id).clone());
        }
        let row = |reply: Reply| match read {
            Some(_) if is_forbidden(&reply) => {
                Ok(StoredRow::Missing("the user may not read the key of this id"))
            }
            _ => Ok(self.row(reply?)?),
        };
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
        let replies = self.connection(None).await?.send(vec![command], Deadline::now() + PATIENCE).await;
        let reply = replies.and_then(|mut replies| replies.pop().unwrap_or(Ok(Value::Nil)));
        let pairs = match reply.map_err(|failure| failure.text(PATIENCE).to_string())? {
            Value::Map(pairs) => pairs,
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
        let link = of_core(&self.links, core)?;
        if matches!(*link.borrow(), Link::Connecting) {
            // The state is read below, also if the task has ended.
            let _ = link.clone().wait_for(|link| !matches!(link, Link::Connecting)).await;
        }
        match &*link.borrow() {
            Link::Up(connection) => Ok(connection.clone()),
            Link::Down(why) => Err(why.clone()),
            Link::Connecting => Err(CLOSED.to_owned()),
        }
    }

    fn row(&self, reply: Value) -> Result<StoredRow, String> {
        let mut values = match reply {
            Value::Array(values) => values,
            Value::ServerError(error) if error.code() == "WRONGTYPE" => {
                return Ok(StoredRow::Missing("the key of this id is not a hash"));
            }
            other => return Err(unexpected(&other)),
        };
        let stamp = self.timestamp_field.as_ref().and_then(|_| bytes(values.pop()?));
        let updated = stamp.and_then(|text| timestamp(&text));
        Ok(row_of(values.into_iter().map(|value| Some(StoredValue { text: bytes(value)?, updated }))))
    }
}

async fn stay_connected(connector: Arc<Connector>, link: watch::Sender<Link>) {
    let mut backoff = Backoff::new(RECONNECT_AFTER_MIN, RECONNECT_AFTER_MAX);
    loop {
        let why = match timeout(PATIENCE, Box::pin(connector.open())).await {
            Ok(Ok((mut connection, mut driver, address))) => {
                let is_cluster = tokio::select! {
                    biased;
                    is_cluster = connector.is_cluster(&mut connection) => Some(is_cluster),
                    () = &mut driver => None,
                };
                match is_cluster {
                    Some(true) => {
                        drop((connection, driver));
                        Box::pin(follow_cluster(&connector, &address, &link)).await
                    }
                    Some(false) => tokio::select! {
                        biased;
                        () = driver => CLOSED.to_owned(),
                        why = check_until_it_fails(connection, address.client_name, &link) => why,
                    },
                    None if !connector.knows_no_cluster.swap(true, Relaxed) => continue,
                    None => CLOSED.to_owned(),
                }
            }
            Ok(Err(why)) => why,
            Err(_) => too_slow(PATIENCE),
        };
        if matches!(link.send_replace(Link::Down(why)), Link::Up(_)) {
            backoff.reset();
        }
        sleep(backoff.next_wait()).await;
    }
}

/// Returns only if the cluster cannot be reached at first. Later, its client finds the other nodes by itself, also if the
/// one in `url` is gone.
async fn follow_cluster(connector: &Connector, address: &RedisAddress, link: &watch::Sender<Link>) -> String {
    let mut cluster = match open_cluster(address, PATIENCE).await {
        Ok(cluster) => cluster,
        Err(why) => return why,
    };
    let mut failures = 0;
    loop {
        let any_node = RoutingInfo::SingleNode(SingleNodeRoutingInfo::Random);
        match cluster.route_command(redis::cmd("PING"), any_node).await {
            Err(error) if error.code() != Some("NOPERM") => {
                failures += 1;
                // The password may have changed.
                if let Ok(address) = connector.address().await
                    && let Ok(anew) = open_cluster(&address, PATIENCE).await
                {
                    cluster = anew;
                } else if failures >= CLUSTER_FAILURES_MAX {
                    link.send_replace(Link::Down(describe(&error)));
                }
            }
            _ => failures = 0,
        }
        if failures < CLUSTER_FAILURES_MAX {
            link.send_replace(Link::Up(Connection::Cluster(cluster.clone())));
        }
        sleep(PING_EVERY).await;
    }
}

/// Publishes the connection after its first `PING`. Returns the reason why a later one has failed.
async fn check_until_it_fails(
    mut connection: MultiplexedConnection,
    name: Option<String>,
    link: &watch::Sender<Link>,
) -> String {
    if let Some(name) = name {
        let mut command = redis::cmd("CLIENT");
        command.arg("SETNAME").arg(name);
        // Any other failure shows in the first `PING`.
        if let Ok(Ok(Value::ServerError(error))) =
            timeout(PATIENCE, connection.send_packed_command(&command)).await
        {
            return format!("it answered {} to the `client_name` of its `url`", error.code());
        }
    }
    loop {
        match timeout(PATIENCE, connection.send_packed_command(&redis::cmd("PING"))).await {
            // A user that may only read hashes gets NOPERM.
            Ok(Ok(Value::ServerError(error))) if error.code() != "NOPERM" => {
                return unexpected(&Value::ServerError(error));
            }
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return describe(&error),
            Err(_) => return too_slow(PATIENCE),
        }
        if !matches!(*link.borrow(), Link::Up(_)) {
            link.send_replace(Link::Up(Connection::Server(connection.clone())));
        }
        sleep(PING_EVERY).await;
    }
}

impl Connector {
    /// The address is read each time, so a password in a file can be changed.
    async fn address(&self) -> Result<RedisAddress, String> {
        let mut address = RedisAddress::parse(self.url.read().await?, self.tls.clone())?;
        if let Some(sentinel) = &self.sentinel {
            let primary = primary(&address, sentinel).await?;
            address.info = address.info.set_addr(primary);
        }
        Ok(address)
    }

    /// A server that is no cluster answers with an error.
    async fn is_cluster(&self, connection: &mut MultiplexedConnection) -> bool {
        if self.knows_no_cluster.load(Relaxed) {
            return false;
        }
        let slots =
            timeout(PATIENCE, connection.send_packed_command(redis::cmd("CLUSTER").arg("SLOTS"))).await;
        self.knows_no_cluster.fetch_or(matches!(slots, Ok(Err(_))), Relaxed);
        matches!(slots, Ok(Ok(Value::Array(_))))
    }

    /// Returns the connection, the future that does its reads and writes, and its address.
    async fn open(&self) -> Result<(MultiplexedConnection, BoxFuture<'static, ()>, RedisAddress), String> {
        let address = self.address().await?;
        let (info, patience) = (&address.info, address.connect_timeout.unwrap_or(PATIENCE));
        let stream = timeout(patience, self.stream(&address)).await.map_err(|_| too_slow(patience))??;
        let config = AsyncConnectionConfig::new().set_response_timeout(address.response_timeout);
        let opened = MultiplexedConnection::new_with_config(info.redis_settings(), stream, config).await;
        let (connection, driver) = opened.map_err(|error| address.describe(&error))?;
        Ok((connection, Box::pin(driver), address))
    }

    async fn stream(&self, address: &RedisAddress) -> Result<Pin<Box<dyn AsyncStream + Send>>, String> {
        match address.info.addr() {
            ConnectionAddr::TcpTls { insecure: true, .. } => {
                Err("`#insecure` is not supported; name the server's authority in `tls.caFile`".to_owned())
            }
            ConnectionAddr::TcpTls { host, port, .. } => {
                let name = ServerName::try_from(host.clone())
                    .map_err(|_| "its host name is not valid".to_owned())?;
                let connector = TlsConnector::from(self.tls_config(address).await?);
                let stream = connector.connect(name, tcp(host, *port).await?).await;
                Ok(Box::pin(stream.map_err(|error| format!("TLS: {error}"))?))
            }
            _ if address.tls.is_some() => {
                Err("it has `tls`, but its `url` does not begin with rediss://".to_owned())
            }
            ConnectionAddr::Tcp(host, port) => Ok(Box::pin(tcp(host, *port).await?)),
            ConnectionAddr::Unix(path) => {
                Ok(Box::pin(UnixStream::connect(path).await.map_err(|error| error.to_string())?))
            }
            _ => Err("this kind of address is not supported".to_owned()),
        }
    }

    async fn tls_config(&self, address: &RedisAddress) -> Result<Arc<ClientConfig>, String> {
        let mut kept = self.tls_config.lock().await;
        if let Some((_, config)) = kept.as_ref().filter(|(read_at, _)| read_at.elapsed() < TLS_FILES_KEPT_FOR)
        {
            return Ok(Arc::clone(config));
        }
        let tls = address.tls.clone().unwrap_or_default();
        let certificate = tls.certificate(&address.url);
        let read = tokio::task::spawn_blocking(move || {
            client_config(true, tls.ca_file.as_deref(), certificate.as_ref())
        });
        let config =
            Arc::new(read.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?);
        *kept = Some((Instant::now(), Arc::clone(&config)));
        Ok(config)
    }
}

async fn tcp(host: &str, port: u16) -> Result<TcpStream, String> {
    let stream = TcpStream::connect((host, port)).await.map_err(|error| error.to_string())?;
    stream.set_nodelay(true).map_err(|error| error.to_string())?;
    Ok(stream)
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

/// Has only the code of an error, because its text may contain the key.
fn unexpected(reply: &Value) -> String {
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

/// Reads Unix seconds or RFC 3339. Milliseconds are refused, because as seconds they would never become stale.
pub(super) fn timestamp(text: &[u8]) -> Option<SystemTime> {
    const SECONDS_MAX: f64 = 1e11;
    let text = str::from_utf8(text).ok()?.trim();
    match text.parse::<f64>() {
        Ok(seconds) => {
            (0.0..SECONDS_MAX).contains(&seconds).then(|| UNIX_EPOCH + Duration::from_secs_f64(seconds))
        }
        Err(_) => text.parse::<jiff::Timestamp>().ok().map(SystemTime::from),
    }
}
