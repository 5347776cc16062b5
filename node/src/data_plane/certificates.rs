//! Certificates for clients: the user's own, or one that the cluster's authority signs. New connections get
//! the newest.

use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rcgen::CertificateParams;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use starling_raft::peers::secret::{Authority, CertifiedIdentity, ClusterSecret};

/// Name of the authority that signs the client ports of all nodes with the same secret.
const AUTHORITY: &str = "Starling";
const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The certificate that new connections get.
pub(crate) struct Certificates(ArcSwap<ServerConfig>);

/// The certificate or its key cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadCertificate(String);

impl Certificates {
    pub(crate) fn new(certified: CertifiedIdentity) -> Result<Self, BadCertificate> {
        Ok(Self(ArcSwap::from(config(certified)?)))
    }

    /// Replaces the certificate for new connections.
    pub(crate) fn change(&self, certified: CertifiedIdentity) -> Result<(), BadCertificate> {
        self.0.store(config(certified)?);
        Ok(())
    }

    pub(super) fn current(&self) -> Arc<ServerConfig> {
        self.0.load_full()
    }
}

fn config(CertifiedIdentity { chain, key }: CertifiedIdentity) -> Result<Arc<ServerConfig>, BadCertificate> {
    let bad =
        |error: rustls::Error| BadCertificate(format!("the certificate and its key are of no use: {error}"));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().map_err(bad)?;
    let mut config = builder.with_no_client_auth().with_single_cert(chain, key).map_err(bad)?;
    config.alpn_protocols = PROTOCOLS.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Arc::new(config))
}

/// Reads the user's certificate chain and key as PEM. The chain begins with the certificate of this node.
pub(crate) fn read(certificate: &Path, key: &Path) -> Result<CertifiedIdentity, BadCertificate> {
    let bad = |file: &Path, what: &str, error: &dyn std::fmt::Display| {
        BadCertificate(format!("{} holds no {what} in PEM: {error}", file.display()))
    };
    let chain: Vec<_> = CertificateDer::pem_file_iter(certificate)
        .and_then(Iterator::collect)
        .map_err(|error| bad(certificate, "certificate", &error))?;
    if chain.is_empty() {
        return Err(bad(certificate, "certificate", &"there is none"));
    }
    let key = PrivateKeyDer::from_pem_file(key).map_err(|error| bad(key, "private key", &error))?;
    Ok(CertifiedIdentity { chain, key })
}

/// Makes a certificate for these names and addresses, signed with the secret.
pub(crate) fn make(secret: &ClusterSecret, names: Vec<String>) -> Result<CertifiedIdentity, BadCertificate> {
    let bad = |error: rcgen::Error| BadCertificate(format!("no certificate can be made: {error}"));
    authority(secret)?.certify(CertificateParams::new(names).map_err(bad)?).map_err(bad)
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
    let builder = builder.map_err(|error| BadCertificate(format!("there is no TLS here: {error}")))?;
    Ok(builder.with_root_certificates(trusted).with_no_client_auth())
}

/// The authority that signs the certificates. Clients need its certificate.
pub fn authority(secret: &ClusterSecret) -> Result<Authority, BadCertificate> {
    Authority::of(secret, AUTHORITY)
        .map_err(|error| BadCertificate(format!("no authority can be made: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_certificate_or_has_another_key_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = folder.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let secret = ClusterSecret::generate();
        let (certificate, nothing) =
            (file("tls.crt", &authority(&secret).unwrap().pem), file("nothing", "x"));
        let error = read(&nothing, &nothing).err().unwrap().to_string();
        assert!(error.contains("nothing holds no certificate in PEM"), "{error}");
        let error = read(&certificate, &nothing).err().unwrap().to_string();
        assert!(error.contains("nothing holds no private key in PEM"), "{error}");
        let made = || make(&secret, vec!["localhost".into(), "127.0.0.1".into()]).unwrap();
        assert!(Certificates::new(made()).is_ok());
        let mixed = CertifiedIdentity { chain: made().chain, key: made().key };
        let error = Certificates::new(mixed).err().unwrap().to_string();
        assert!(error.contains("are of no use"), "{error}");
    }
}
