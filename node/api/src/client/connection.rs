//! Connects to the node that the user named, with the user's credentials for it.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::rollouts_client::RolloutsClient;
use starling_proto::feedback::feedback_client::FeedbackClient;
use starling_proto::inference::ServerLiveRequest;
use starling_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Endpoint, Uri};

use super::credentials::{Login, UserAuth};
use super::server_address::{GRPC_PORT, host_and_port};
use super::{ClientError, any_node, innermost, known_nodes};
use crate::certificates::client_config;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Predictions may be large.
pub const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
/// Prefix for the address of a server that speaks TLS.
pub const HTTPS: &str = "https://";
/// Used if an address with [`HTTPS`] names no port.
pub const HTTPS_PORT: u16 = 443;

static USER_AGENT: OnceLock<String> = OnceLock::new();

/// Names this process to the nodes that it connects to from now on. Only the first call has an effect.
pub fn set_user_agent(name: String) {
    let _ = USER_AGENT.set(name);
}

/// A channel that sends the user's token.
pub type Channel = InterceptedService<tonic::transport::Channel, Authorization>;

/// Adds the user's token to each request, if there is one.
#[derive(Debug, Clone, Default)]
pub struct Authorization(Option<MetadataValue<Ascii>>);

impl tonic::service::Interceptor for Authorization {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        if let Some(header) = &self.0 {
            request.metadata_mut().insert("authorization", header.clone());
        }
        Ok(request)
    }
}

/// Connects to the first server that responds. If none does, the error names one of them and the reason.
pub async fn connect(servers: &str) -> Result<Channel, ClientError> {
    connect_to_any(servers).await.map(|(_, channel)| channel)
}

/// Like [`connect`], and also returns the server that responded.
pub async fn connect_to_any(servers: &str) -> Result<(String, Channel), ClientError> {
    let has_choice = any_node::servers(servers).len() > 1;
    let connect = |server: String| async move {
        let channel = connect_to(server.clone()).await?;
        if has_choice {
            require_response(server, channel.clone()).await?;
        }
        Ok(channel)
    };
    let (server, channel) = any_node::reach(servers, connect).await?;
    known_nodes::refresh_if_stale(&server, &channel).await;
    Ok((server, channel))
}

/// The kernel accepts connections for a process that is frozen, so only a response shows that the node works.
/// An error status from the node counts as a response. A status with a `source` is a transport error, and does not.
async fn require_response(server: String, channel: Channel) -> Result<(), ClientError> {
    let mut client = GrpcInferenceServiceClient::new(channel);
    let reason = match tokio::time::timeout(RESPONSE_TIMEOUT, client.server_live(ServerLiveRequest {})).await
    {
        Ok(Err(status)) if std::error::Error::source(&status).is_some() => innermost(&status),
        Ok(_) => return Ok(()),
        Err(_) => format!("it accepts connections, but did not respond within {RESPONSE_TIMEOUT:?}"),
    };
    Err(ClientError::Unreachable { server, reason })
}

async fn connect_to(server: String) -> Result<Channel, ClientError> {
    let mut credentials = UserAuth::new(&server)?;
    if credentials.token.is_none() && server.starts_with(HTTPS) && has_joined_login_cluster(&server).await {
        credentials = UserAuth::new(&server)?;
    }
    connect_with(&server, &credentials).await
}

/// Whether a server that the login does not list has joined the login's cluster in the meantime.
async fn has_joined_login_cluster(server: &str) -> bool {
    let lookup = async {
        let login = Login::read().ok()??;
        let credentials = login.clone().credentials().ok()?;
        let known = known_nodes::KnownNodes::new(&login).servers(&login);
        let connect = |server: String| {
            let credentials = &credentials;
            async move { connect_with(&server, credentials).await }
        };
        let (_, channel) = any_node::first_of(known, any_node::HEAD_START, connect).await.ok()?;
        Some(known_nodes::refresh(&login, channel).await.have(server))
    };
    tokio::time::timeout(CONNECT_TIMEOUT, lookup).await.ok().flatten().unwrap_or(false)
}

/// Connects to one server. The token is sent only over TLS or to this machine.
pub async fn connect_with(server: &str, credentials: &UserAuth) -> Result<Channel, ClientError> {
    let invalid = || ClientError::Local(format!("'{server}' is not HOST:GRPC_PORT"));
    let tls_address = server.strip_prefix(HTTPS);
    let host_port = match tls_address {
        Some(rest) => host_and_port(rest, HTTPS_PORT),
        None => host_and_port(server, GRPC_PORT),
    };
    let host_port = host_port.ok_or_else(invalid)?;
    let endpoint = Endpoint::from_shared(format!("http://{host_port}"))
        .and_then(|endpoint| endpoint.user_agent(USER_AGENT.get().map_or("starling", String::as_str)))
        .map_err(|_| invalid())?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .tcp_nodelay(true);
    let host = endpoint.uri().host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
    let token = if tls_address.is_some() || is_loopback(&host) { credentials.token.as_ref() } else { None };
    if token.is_none() && credentials.is_explicit {
        return Err(ClientError::Local(format!(
            "a token is sent only over TLS: give the server as {HTTPS}{host_port}"
        )));
    }

    let header = token.map(|token| format!("Bearer {token}").parse()).transpose();
    let header =
        header.map_err(|_| ClientError::Local("the token contains invalid characters".to_owned()))?;

    let channel = match tls_address {
        None => endpoint.connect().await,
        Some(_) => {
            let connector = tls(credentials, b"h2")?;
            let name = ServerName::try_from(host).map_err(|_| invalid())?;
            let address = host_port.clone();
            let connect = move |_: Uri| {
                let connector = connector.clone();
                let name = name.clone();
                let address = address.clone();
                async move { dial(&connector, name, &address).await.map(TokioIo::new) }
            };
            endpoint.connect_with_connector(tower::service_fn(connect)).await
        }
    };

    let unreachable = |error: tonic::transport::Error| match innermost(&error) {
        reason if reason.contains("certificate expired") || reason.contains("not valid yet") => {
            ClientError::Local(format!(
                "{host_port} presents a certificate that is out of date ({reason}): renew it there, or \
                 set the clock of this machine"
            ))
        }
        reason if reason.contains("certificate") => ClientError::Local(format!(
            "{host_port} has a certificate that this machine does not trust ({reason}): name its \
             authority with `starling login {HTTPS}{host_port} --ca FILE`, or in STARLING_CA; \
             `starling secret certificate` on a node prints the cluster's CA certificate, which changes \
             with its secret"
        )),
        reason => ClientError::Unreachable { server: host_port.clone(), reason },
    };
    Ok(InterceptedService::new(channel.map_err(unreachable)?, Authorization(header)))
}

/// Whether the host is this machine, so that nobody can read unencrypted requests on the way.
pub fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|host| host.to_canonical().is_loopback())
}

/// Creates a TLS connector for this ALPN protocol, such as `h2`.
pub fn tls(credentials: &UserAuth, protocol: &[u8]) -> Result<TlsConnector, ClientError> {
    let config = client_config(!credentials.trusts_cluster_only, &credentials.authorities);
    let mut config = config.map_err(|error| ClientError::Local(error.to_string()))?;
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(Arc::new(config).into())
}

/// Connects to HOST:PORT, whose certificate must have this name.
pub async fn dial(
    connector: &TlsConnector,
    name: ServerName<'static>,
    address: &str,
) -> io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    connector.connect(name, stream).await
}

pub async fn admin(server: &str) -> Result<AdminClient<Channel>, ClientError> {
    Ok(AdminClient::new(connect(server).await?).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Returns a client for another node, with the scheme and credentials that are used for `server`.
pub async fn admin_at(server: &str, address: &str) -> Result<AdminClient<Channel>, ClientError> {
    let scheme = if server.starts_with(HTTPS) { HTTPS } else { "" };
    let credentials = UserAuth::new(any_node::servers(server).first().unwrap_or(&server))?;
    let channel = connect_with(&format!("{scheme}{address}"), &credentials).await?;
    Ok(AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

pub async fn rollouts(server: &str) -> Result<RolloutsClient<Channel>, ClientError> {
    Ok(RolloutsClient::new(connect(server).await?).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

pub async fn inference(server: &str) -> Result<GrpcInferenceServiceClient<Channel>, ClientError> {
    Ok(GrpcInferenceServiceClient::new(connect(server).await?)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX))
}

pub async fn feedback(server: &str) -> Result<FeedbackClient<Channel>, ClientError> {
    Ok(FeedbackClient::new(connect(server).await?).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Returns a new id on each call, so a repeated command line is another request.
pub fn new_request_id() -> String {
    uuid::Uuid::now_v7().to_string()
}
