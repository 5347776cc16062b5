//! TLS code shared by nodes and clients: the cluster secret, and the certificate authority derived from it.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, RootCertStore};
use starling_raft::peers::secret::{Authority, ClusterSecret};

/// Name of the secret file in the data directory.
pub const SECRET_FILE: &str = "secret";
/// Name of the authority that signs the client ports of all nodes with the same secret.
const AUTHORITY: &str = "Starling";

/// The certificate or its key cannot be used.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BadCertificate {
    #[error("{} holds no {what} in PEM: {reason}", file.display())]
    NotPem { file: std::path::PathBuf, what: &'static str, reason: String },
    #[error("the certificate and its key cannot be used: {0}")]
    Unusable(rustls::Error),
    #[error("cannot create the {0}: {1}")]
    NotMade(&'static str, String),
    #[error("cannot set up TLS: {0}")]
    NoTls(rustls::Error),
}

/// TLS configuration for clients that trust `authorities` and, if `trusts_machine` is set, the authorities of
/// this machine.
pub fn client_config(
    trusts_machine: bool,
    authorities: &[CertificateDer<'static>],
) -> Result<ClientConfig, BadCertificate> {
    let mut trusted = RootCertStore::empty();
    if trusts_machine {
        trusted.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    trusted.add_parsable_certificates(authorities.iter().cloned());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(BadCertificate::NoTls)?;
    Ok(builder.with_root_certificates(trusted).with_no_client_auth())
}

/// The authority that signs the certificates. Clients need its certificate.
pub fn authority(secret: &ClusterSecret) -> Result<Authority, BadCertificate> {
    Authority::new(secret, AUTHORITY).map_err(|error| BadCertificate::NotMade("authority", error.to_string()))
}

/// Writes a file that only its owner can read. Fails if the file exists.
pub fn write_secret(path: &Path, secret: &ClusterSecret) -> std::io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    writeln!(file, "{secret}")?;
    file.sync_all()
}
