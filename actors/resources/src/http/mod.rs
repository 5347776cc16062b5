//! The client for all HTTP calls to other services: model registries, notification channels, identity
//! providers and OpenTelemetry collectors. It is a thin layer on reqwest.
//!
//! - Time, retries, redirects, pages and the size of bodies are bounded.
//! - [`Credentials`] and client certificates belong to one origin, and are never sent to another.
//! - Errors contain no credentials and no query strings.
//! - The proxy variables of the environment apply, except to loopback addresses.

mod client;
mod credentials;
mod error;
mod headers;
mod proxies;
mod request;
mod response;
mod self_signed;
#[cfg(test)]
mod test_server;
#[cfg(test)]
mod tests;
mod tls;
mod transport;

pub use client::{Client, ClientOptions};
pub use credentials::{Credentials, redacted};
pub use credentials::{scrubbed, secrets_in_path};
pub use error::{ErrorKind, HttpError, HttpRejection, innermost};
pub use proxies::is_loopback;
pub use request::{Request, Retry};
pub use reqwest::header::{self, HeaderMap, HeaderName, HeaderValue};
pub use reqwest::{StatusCode, Url};
pub use response::{Download, Response};
pub use tls::ClientCertificate;
pub use tls::client_config;
