//! Reads the period for which clients accept a certificate.

use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};

/// Start and end in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub begins: u64,
    pub ends: u64,
}

impl Validity {
    /// The period in which all certificates of a chain are valid. `None` if one of them cannot be read.
    pub fn new(chain: &[CertificateDer<'_>]) -> Option<Self> {
        let all: Vec<Self> = chain.iter().map(Self::from_certificate).collect::<Option<_>>()?;
        let begins = all.iter().map(|validity| validity.begins).max()?;
        let ends = all.iter().map(|validity| validity.ends).min()?;
        Some(Self { begins, ends })
    }

    /// Reads the period from rustls's errors: verifying at time 0 reports the start of the validity, and verifying at
    /// the largest time reports the end.
    fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let certificate = ParsedCertificate::try_from(certificate).ok()?;
        let refused_at = |seconds: u64| {
            let empty_roots = RootCertStore::empty();
            let at = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
            match verify_server_cert_signed_by_trust_anchor(&certificate, &empty_roots, &[], at, &[]) {
                Err(Error::InvalidCertificate(reason)) => Some(reason),
                _ => None,
            }
        };
        let begins = match refused_at(0) {
            Some(CertificateError::NotValidYetContext { not_before, .. }) => not_before.as_secs(),
            _ => 0,
        };
        match refused_at(u64::MAX)? {
            CertificateError::ExpiredContext { not_after, .. } => {
                Some(Self { begins, ends: not_after.as_secs() })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    const DAY: u64 = 86_400;

    fn certificate(first: i32, last: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.not_before = date_time_ymd(first, 1, 1);
        params.not_after = date_time_ymd(last, 1, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn a_chain_is_valid_while_all_of_it_is() {
        let long = certificate(1971, 2100);
        let short = certificate(1972, 1974);
        let of = |chain: &[CertificateDer<'_>]| Validity::new(chain);
        assert_eq!(
            of(std::slice::from_ref(&short)),
            Some(Validity { begins: 2 * 365 * DAY, ends: (4 * 365 + 1) * DAY })
        );
        assert_eq!(of(&[long, short.clone()]), of(&[short]));
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[CertificateDer::from(vec![1, 2, 3])]), None);
    }
}
