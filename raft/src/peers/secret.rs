//! The cluster secret, which proves that a node is a member. The certificate authorities for the peer and client ports
//! are derived from the secret, so they are the same on every node.

use std::fmt;
use std::str::FromStr;

use hmac::{Hmac, KeyInit, Mac};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SerialNumber, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use sha2::Sha256;

const PREFIX: &str = "flock-";
const SECRET_BYTES: usize = 32;
/// Length of the checksum after the secret, which distinguishes a mistyped text from another secret.
const CHECK_BYTES: usize = 4;
/// The bytes of a P-256 key in PKCS #8 before the key itself. P-256 is used because browsers support no newer curve.
const KEY_PREFIX: [u8; 35] = [
    0x30, 0x41, 0x02, 0x01, 0x00, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06,
    0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x04, 0x27, 0x30, 0x25, 0x02, 0x01, 0x01, 0x04,
    0x20,
];
/// Attempts to derive a key. About one in four billion 256-bit numbers is not a valid P-256 key.
const KEY_TRIES: u32 = 4;

/// A secret of 256 random bits, written as `flock-…`.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterSecret([u8; SECRET_BYTES]);

/// The text is not a secret. The error does not repeat the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSecret {
    /// The text is something else, or was made up by a user.
    #[error("it does not hold what `starling secret new` makes: a line that begins with flock-")]
    Other,
    /// The text looks like a secret but is incomplete or mistyped.
    #[error("the secret is truncated or mistyped: copy the whole line")]
    Damaged,
    /// The file is empty.
    #[error("there is no secret in it: `starling secret new` makes one")]
    Missing,
}

impl ClusterSecret {
    pub fn generate() -> Self {
        Self(rand::random())
    }

    /// Reads the secrets of a file, one on each line. The first is used to sign this node's certificates, and
    /// certificates from any of them are trusted.
    pub fn read_all(text: &str) -> Result<Vec<Self>, InvalidSecret> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let secrets: Vec<Self> = lines.map(str::parse).collect::<Result<_, _>>()?;
        if secrets.is_empty() { Err(InvalidSecret::Missing) } else { Ok(secrets) }
    }

    /// Derives 256 bits for one purpose. They reveal nothing about the bits for other purposes.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        // This cannot fail, because HMAC takes keys of any length.
        let mac = Hmac::<Sha256>::new_from_slice(&self.0).map(|mac| mac.chain_update(purpose));
        mac.map_or([0; 32], |mac| mac.finalize().into_bytes().into())
    }

    fn checksum(&self) -> [u8; CHECK_BYTES] {
        crc32c::crc32c(&self.0).to_be_bytes()
    }
}

impl fmt::Display for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}{}", hex::encode(self.0), hex::encode(self.checksum()))
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret")
    }
}

impl FromStr for ClusterSecret {
    type Err = InvalidSecret;

    fn from_str(text: &str) -> Result<Self, InvalidSecret> {
        let digits = text.strip_prefix(PREFIX).ok_or(InvalidSecret::Other)?;
        let bytes = hex::decode(digits).map_err(|_| InvalidSecret::Damaged)?;
        let (secret, checksum) = bytes.split_at_checked(SECRET_BYTES).ok_or(InvalidSecret::Damaged)?;
        let secret = Self(secret.try_into().map_err(|_| InvalidSecret::Damaged)?);
        if secret.checksum() == checksum { Ok(secret) } else { Err(InvalidSecret::Damaged) }
    }
}

/// Certifies keys. All nodes with the same secret have the same authorities.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The certificate that other nodes and clients trust.
    pub certificate: CertificateDer<'static>,
    /// The certificate in PEM format.
    pub pem: String,
}

pub struct CertifiedIdentity {
    /// The certificate, which the other side sees.
    pub chain: Vec<CertificateDer<'static>>,
    /// The key, which must be kept secret.
    pub key: PrivateKeyDer<'static>,
}

impl Authority {
    /// Derives the authority called `name` from the secret.
    pub fn new(secret: &ClusterSecret, name: &str) -> Result<Self, rcgen::Error> {
        let mut key = Err(rcgen::Error::CouldNotParseKeyPair);
        for attempt in 0..KEY_TRIES {
            let number = secret.derive(&format!("{name} {attempt}"));
            let pkcs8 = PrivatePkcs8KeyDer::from([&KEY_PREFIX[..], &number].concat());
            key = KeyPair::from_pkcs8_der_and_sign_algo(&pkcs8, &PKCS_ECDSA_P256_SHA256);
            if key.is_ok() {
                break;
            }
        }
        let key = key?;
        let mut params = set_long_validity(CertificateParams::default());
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // All nodes make the same certificate for an authority, except for the signature.
        params.serial_number = Some(SerialNumber::from(1));
        let certificate = params.self_signed(&key)?;
        let pem = certificate.pem();
        Ok(Self { certificate: certificate.der().clone(), pem, issuer: Issuer::new(params, key) })
    }

    /// Creates a key and certifies it with `params`.
    pub fn certify(&self, params: CertificateParams) -> Result<CertifiedIdentity, rcgen::Error> {
        let key = KeyPair::generate()?;
        let mut params = set_long_validity(params);
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &self.issuer)?;
        let chain = vec![certificate.der().clone()];
        Ok(CertifiedIdentity { chain, key: PrivatePkcs8KeyDer::from(key.serialize_der()).into() })
    }
}

/// Sets a validity of many years. Anybody with the secret can make a new certificate at any time, so the age
/// of a certificate means nothing. Some clients refuse years of five digits, and years far from now.
fn set_long_validity(mut params: CertificateParams) -> CertificateParams {
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2099, 12, 31);
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_round_trips_as_text_and_is_hidden_from_debug_output() {
        let secret = ClusterSecret::generate();
        let text = secret.to_string();
        assert_eq!((text.len(), text.parse()), (78, Ok(secret.clone())));
        assert_eq!(format!("{secret:?}"), "ClusterSecret");
        assert_ne!(secret, ClusterSecret::generate());
    }

    #[test]
    fn what_is_no_secret_is_refused_with_what_to_do_and_not_repeated() {
        let text = ClusterSecret([7; SECRET_BYTES]).to_string();
        let mistyped = text.replacen("07", "08", 1);
        for (invalid, error) in [
            ("hunter2", InvalidSecret::Other),
            (&text[..40], InvalidSecret::Damaged),
            (&mistyped, InvalidSecret::Damaged),
            ("# none yet\n\n", InvalidSecret::Missing),
        ] {
            assert_eq!(ClusterSecret::read_all(invalid), Err(error), "{invalid}");
            assert!(!error.to_string().contains(invalid));
        }
    }

    #[test]
    fn a_file_has_the_new_secret_and_the_old_one_while_it_changes() {
        let new = ClusterSecret::generate();
        let old = ClusterSecret::generate();
        let file = format!("# since March\n{new}\n{old}\n");
        assert_eq!(ClusterSecret::read_all(&file), Ok(vec![new, old]));
    }

    #[test]
    fn each_purpose_has_bits_of_its_own_and_everyone_the_same() {
        let secret = ClusterSecret([7; SECRET_BYTES]);
        assert_eq!(secret.derive("a"), ClusterSecret([7; SECRET_BYTES]).derive("a"));
        assert_ne!(secret.derive("a"), secret.derive("b"));
        let key = |name: &str| Authority::new(&secret, name).unwrap().issuer.key().public_key_raw().to_vec();
        assert_eq!(key("peers"), key("peers"));
        assert_ne!(key("peers"), key("clients"));
    }
}
