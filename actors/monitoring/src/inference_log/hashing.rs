//! The keyed hashes (HMAC-SHA256) that the inference log stores instead of values.
//!
//! The secret key is in the replicated state, and its hashes begin with its mark, such as `k3fa91c.`. A cluster without
//! one uses the id of its founding cluster, which is no secret. Searches try both, because old rows stay as they are.

use std::fmt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::digest::Key;
use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use starling_domain::{ClusterCommand, Command, HASH_KEY_SINCE, HashKey, LogIndex, Principal, RequestId};
use starling_raft::consensus::{AppliedState, Consensus, ProposeError};
use starling_resources::all_of;
use starling_serving::inference_log::CaptureRules;
use uuid::Uuid;

use super::{Capture, names};

const HASH_BYTES: usize = 16;

/// Both keys, as a worker process gets them on its standard input.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashKeys {
    public: [u8; 16],
    secret: Option<[u8; 32]>,
}

impl fmt::Debug for HashKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("HashKeys")
    }
}

/// The keys stay the same across a backup and a restore.
pub fn hash_keys(consensus: &Consensus) -> HashKeys {
    // The id at the start of the Raft log is that of the original cluster.
    let public = *consensus.cluster_id_at(LogIndex::default()).uuid().as_bytes();
    HashKeys { public, secret: consensus.applied().state.cluster.hash_key.map(|key| key.0) }
}

/// Creates the secret key, unless the cluster has one or cannot store one yet.
pub async fn ensure_key(consensus: &Consensus, timeout: Duration) -> Result<(), ProposeError> {
    let state = consensus.applied().state;
    if state.cluster.hash_key.is_some() || state.cluster.feature_level < HASH_KEY_SINCE {
        return Ok(());
    }
    // Each of these ids has 122 random bits from the operating system.
    let random = Sha256::digest([(); 3].map(|()| Uuid::new_v4().into_bytes()).concat());
    let command = Command::Cluster(ClusterCommand::SetHashKey { key: HashKey(random.into()) });
    let principal = Principal::node(consensus.node_id());
    consensus.propose(&principal, RequestId::new(Uuid::now_v7()), command, timeout).await.map(drop)
}

/// Creates the key of a cluster that logged models before it could have one. Runs until the node stops.
pub(super) async fn add_key_after_upgrade(consensus: Consensus) {
    const TIMEOUT: Duration = Duration::from_secs(2);
    let lacks_key = |applied: &AppliedState| {
        let cluster = &applied.state.cluster;
        cluster.hash_key.is_none()
            && cluster.feature_level >= HASH_KEY_SINCE
            && all_of::<Capture>(&applied.state).next().is_some()
    };
    let mut applied = consensus.watch_applied();
    while applied.wait_for(lacks_key).await.is_ok() {
        if let Err(error) = ensure_key(&consensus, TIMEOUT).await {
            tracing::debug!(%error, "the key for hashes is not created yet");
        }
        tokio::time::sleep(TIMEOUT).await;
    }
}

#[derive(Clone)]
pub struct Hasher {
    public: Hmac<Sha256>,
    /// With its mark.
    secret: Option<(String, Hmac<Sha256>)>,
}

fn keyed(key: &[u8]) -> Hmac<Sha256> {
    // HMAC pads a short key with zeros.
    let mut padded = Key::<Hmac<Sha256>>::default();
    padded[..key.len()].copy_from_slice(key);
    Hmac::new(&padded)
}

fn encoded(key: &Hmac<Sha256>, text: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(&key.clone().chain_update(text).finalize().into_bytes()[..HASH_BYTES])
}

impl Hasher {
    pub fn new(keys: &HashKeys) -> Self {
        let secret = keys.secret.map(|key| {
            let key = keyed(&key);
            let mark = key.clone().chain_update(b"the mark of this key").finalize().into_bytes();
            (format!("k{}.", hex::encode(&mark[..3])), key)
        });
        Self { public: keyed(&keys.public), secret }
    }

    /// Returns the hash in the form in which it is logged now.
    pub fn hash(&self, text: &[u8]) -> String {
        match &self.secret {
            Some((mark, key)) => [mark.as_str(), &encoded(key, text)].concat(),
            None => encoded(&self.public, text),
        }
    }

    /// Every hash that the log may have for a value.
    pub fn all_hashes(&self, text: &[u8]) -> Vec<String> {
        let public = self.secret.is_some().then(|| encoded(&self.public, text));
        public.into_iter().chain([self.hash(text)]).collect()
    }

    /// The hash by which a click names a ranked item. Unless the rules hide the id's field, the id is in the same row.
    /// The public key is then enough, and clicks on lists that were logged before the secret key still match.
    pub(super) fn item_key(&self, rules: &CaptureRules, id_field: &str, id: &[u8]) -> String {
        let is_hidden = names::is_match(&rules.drop, id_field) || names::is_match(&rules.hash, id_field);
        if is_hidden { self.hash(id) } else { encoded(&self.public, id) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_key_marks_its_hashes_and_the_public_ones_stay() {
        let hasher = |secret| Hasher::new(&HashKeys { public: [1; 16], secret });
        let unpadded = Hmac::<Sha256>::new_from_slice(&[1; 16]).unwrap();
        let old = hasher(None).hash(b"42");
        assert_eq!(old, encoded(&unpadded, b"42"));

        let [new, other] = [2, 3].map(|byte| hasher(Some([byte; 32])).hash(b"42"));
        assert_eq!(hasher(Some([2; 32])).all_hashes(b"42"), [old, new.clone()]);
        assert!(new.starts_with('k') && new.find('.') == Some(7) && new.len() == 30, "{new}");
        assert!(new[..8] != other[..8] && new[8..] != other[8..]);
    }
}
