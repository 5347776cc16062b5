//! The TLS certificate that a node presents to clients. The user supplies it, or the cluster's certificate authority
//! signs it. It can be replaced while the node runs.

use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rcgen::CertificateParams;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use starling_api::certificates::{BadCertificate, authority};
use starling_raft::peers::secret::{CertifiedIdentity, ClusterSecret};

const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The certificate that new connections get.
pub struct Certificates(ArcSwap<ServerConfig>);

impl Certificates {
    pub fn new(certified: CertifiedIdentity) -> Result<Self, BadCertificate> {
        Ok(Self(ArcSwap::from(config(certified)?)))
    }

    /// Replaces the certificate for new connections.
    pub fn change(&self, certified: CertifiedIdentity) -> Result<(), BadCertificate> {
        self.0.store(config(certified)?);
        Ok(())
    }

    pub(super) fn current(&self) -> Arc<ServerConfig> {
        self.0.load_full()
    }
}

fn config(CertifiedIdentity { chain, key }: CertifiedIdentity) -> Result<Arc<ServerConfig>, BadCertificate> {
    let bad = BadCertificate::Unusable;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().map_err(bad)?;
    let mut config = builder.with_no_client_auth().with_single_cert(chain, key).map_err(bad)?;
    config.alpn_protocols = PROTOCOLS.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Arc::new(config))
}

/// Reads the user's certificate chain and key as PEM. The chain begins with the certificate of this node.
pub fn read(certificate: &Path, key: &Path) -> Result<CertifiedIdentity, BadCertificate> {
    let bad = |file: &Path, what: &'static str, error: &dyn std::fmt::Display| BadCertificate::NotPem {
        file: file.to_owned(),
        what,
        reason: error.to_string(),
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
pub fn make(secret: &ClusterSecret, names: Vec<String>) -> Result<CertifiedIdentity, BadCertificate> {
    let bad = |error: rcgen::Error| BadCertificate::NotMade("certificate", error.to_string());
    authority(secret)?.certify(CertificateParams::new(names).map_err(bad)?).map_err(bad)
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
        let certificate = file("tls.crt", &authority(&secret).unwrap().pem);
        let nothing = file("nothing", "x");
        let error = read(&nothing, &nothing).err().unwrap().to_string();
        assert!(error.contains("nothing holds no certificate in PEM"), "{error}");
        let error = read(&certificate, &nothing).err().unwrap().to_string();
        assert!(error.contains("nothing holds no private key in PEM"), "{error}");
        let made = || make(&secret, vec!["localhost".into(), "127.0.0.1".into()]).unwrap();
        assert!(Certificates::new(made()).is_ok());
        let mixed = CertifiedIdentity { chain: made().chain, key: made().key };
        let error = Certificates::new(mixed).err().unwrap().to_string();
        assert!(error.contains("cannot be used"), "{error}");
    }
}
