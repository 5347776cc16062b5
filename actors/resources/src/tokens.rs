//! `kind: Token`: the permissions of a caller who presents the token. The Raft log has only the hash of the token.

mod expiry;

use jiff::Timestamp;
use rand::RngExt;
use schemars::JsonSchema;
use serde::Deserialize;
use sha2::{Digest, Sha256};
use starling_domain::{ResourceName, State};
use starling_raft::peers::secret::ClusterSecret;

pub use self::expiry::token_status;
use crate::{FieldError, Kind, Subject};

/// Begins every token.
pub const PREFIX: &str = "stl_";
const RANDOM_CHARACTERS: usize = 30;
/// Length of the checksum at the end, which distinguishes a truncated or mistyped token from an unknown one.
const CHECK_CHARACTERS: usize = 6;
const BASE62: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// The rights of a caller. Each role has also those of the roles before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[derive(strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// Runs health checks, which need no token.
    #[serde(skip)]
    Anyone,
    /// Reads names, states and counts.
    Viewer,
    /// Requests predictions and sends feedback.
    Predictor,
    /// Pushes models, routes traffic and reads the inference log.
    Deployer,
    /// Changes the cluster itself.
    Admin,
}

/// The permissions of a token.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Token {
    /// Each role includes the permissions of those before it.
    pub role: Role,
    /// SHA-256 of the token, in hexadecimal digits. `starling token create` makes both.
    pub sha256: String,
    /// When the token expires, such as `2026-12-24T08:00:00Z`.
    #[serde(default)]
    pub expires: Option<String>,
    /// Limits the token to models with these names. `*` matches any text.
    #[serde(default)]
    pub models: Vec<String>,
    /// Makes the token a member of this team, and limits it to the team's models.
    #[serde(default)]
    pub team: Option<String>,
    /// The rate limit, which each node applies separately.
    #[serde(default)]
    #[schemars(range(min = 1))]
    pub requests_per_second: Option<u32>,
    /// Whether the token may push models that run code, such as Python models. Such code has all the rights of the
    /// nodes' user. The default is true only for the role admin.
    #[serde(default)]
    pub code: Option<bool>,
}

impl Token {
    /// Whether callers with this token may push models that are code.
    pub fn may_push_code(&self) -> bool {
        self.code.unwrap_or(self.role == Role::Admin)
    }
}

impl Kind for Token {
    const NAME: &'static str = "Token";
    const PLURAL: &'static str = "tokens";

    fn check(&self) -> Result<(), FieldError> {
        let is_hash = self.sha256.len() == 64 && self.sha256.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hash {
            // The error does not repeat the value, because it may be the token itself.
            let problem = "must be the 64 hexadecimal digits that `starling token create` makes";
            return Err(FieldError::new("spec.sha256", problem.to_owned()));
        }
        if self.role == Role::Admin && !self.models.is_empty() {
            let problem =
                "is admin, which changes the whole cluster: leave `models` out, or use the role deployer";
            return Err(FieldError::new("spec.role", problem.to_owned()));
        }

        if let Some(team) = &self.team {
            team.parse::<ResourceName>().map_err(|error| FieldError::new("spec.team", error.to_string()))?;
            if self.role == Role::Admin || !self.models.is_empty() {
                let problem =
                    "limits the token to the team's models, so it excludes `models` and the role admin";
                return Err(FieldError::new("spec.team", problem));
            }
        }

        if self.code == Some(true) && self.role < Role::Deployer {
            let problem = "is for tokens that push models: use the role deployer, or leave it out";
            return Err(FieldError::new("spec.code", problem.to_owned()));
        }
        if self.requests_per_second == Some(0) {
            return Err(FieldError::new("spec.requestsPerSecond", "is 0 and must be 1 or more".to_owned()));
        }
        let Some(expires) = &self.expires else { return Ok(()) };

        expires.parse::<Timestamp>().map(drop).map_err(|_| {
            let problem = format!("is '{expires}' and must be a time such as 2026-12-24T08:00:00Z");
            FieldError::new("spec.expires", problem)
        })
    }

    fn subject(_: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::Cluster
    }

    fn summary(&self) -> String {
        let models = match &self.team {
            Some(team) => format!(" of team {team}"),
            None if self.models.is_empty() => String::new(),
            None => format!(" of {}", self.models.join(", ")),
        };
        let until = self.expires.as_ref().map(|until| format!(" until {until}")).unwrap_or_default();
        let code = match (self.role, self.may_push_code()) {
            (Role::Admin, false) => " without code",
            (Role::Deployer, true) => " with code",
            _ => "",
        };
        format!("{}{code}{models}{until}", self.role)
    }
}

/// Creates a new token, which is shown only once.
pub fn generate() -> String {
    let mut random = rand::rng();
    let body: String =
        (0..RANDOM_CHARACTERS).map(|_| char::from(BASE62[random.random_range(0..BASE62.len())])).collect();
    format!("{PREFIX}{body}{}", checksum(&body))
}

/// Hash that the cluster keeps instead of the token.
pub fn hash(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

pub fn has_valid_checksum(token: &str) -> bool {
    let body = token.strip_prefix(PREFIX).and_then(|rest| rest.split_at_checked(RANDOM_CHARACTERS));
    body.is_some_and(|(body, given)| given == checksum(body))
}

/// Derives the token of callers who have the cluster's secret. They may do everything.
pub fn from_secret(secret: &ClusterSecret) -> String {
    let mut body = String::with_capacity(RANDOM_CHARACTERS);
    for byte in secret.derive("token").into_iter().take(RANDOM_CHARACTERS) {
        body.push(char::from(BASE62[usize::from(byte) % BASE62.len()]));
    }
    let check = checksum(&body);
    format!("{PREFIX}{body}{check}")
}

fn checksum(body: &str) -> String {
    let mut rest = crc32c::crc32c(body.as_bytes()) as usize;
    let mut digits = [b'0'; CHECK_CHARACTERS];
    for digit in digits.iter_mut().rev() {
        *digit = BASE62[rest % BASE62.len()];
        rest /= BASE62.len();
    }
    digits.map(char::from).iter().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tokens_are_unique_and_a_checksum_detects_typing_mistakes() {
        let token = generate();
        assert_eq!((token.len(), has_valid_checksum(&token)), (40, true));
        assert_ne!(token, generate());
        let mistyped = token.replace(&token[9..10], if &token[9..10] == "a" { "b" } else { "a" });
        for invalid in [&token[..39], &mistyped, "", PREFIX, "stl_ÄÖÜ"] {
            assert!(!has_valid_checksum(invalid), "{invalid}");
        }
    }

    #[test]
    fn all_who_have_the_secret_have_the_same_token() {
        let secret = ClusterSecret::generate();
        assert!(has_valid_checksum(&from_secret(&secret)));
        assert_eq!(from_secret(&secret), from_secret(&secret));
        assert_ne!(from_secret(&secret), from_secret(&ClusterSecret::generate()));
    }

    #[test]
    fn only_admins_and_tokens_with_the_permission_may_push_code() {
        for (role, code, may_push_code, summary) in [
            ("deployer", json!(null), false, "deployer"),
            ("deployer", json!(true), true, "deployer with code"),
            ("admin", json!(null), true, "admin"),
            ("admin", json!(false), false, "admin without code"),
        ] {
            let spec = json!({ "role": role, "sha256": "0".repeat(64), "code": code });
            let token: Token = serde_json::from_value(spec).unwrap();
            let found = (token.may_push_code(), token.summary());
            assert_eq!(found, (may_push_code, summary.to_owned()), "{role} {code}");
            assert!(token.check().is_ok());
        }
    }

    #[test]
    fn what_makes_no_sense_is_refused_and_a_token_is_not_repeated() {
        let refusal = |spec: serde_json::Value| {
            let token: Token = serde_json::from_value(spec).unwrap();
            token.check().unwrap_err().to_string()
        };
        let hash = "0".repeat(64);
        let token = generate();
        let message = refusal(json!({ "role": "viewer", "sha256": token }));
        assert!(message.contains("spec.sha256") && !message.contains(&token), "{message}");
        let message = refusal(json!({ "role": "admin", "sha256": hash, "models": ["digits-*"] }));
        assert!(message.contains("leave `models` out"), "{message}");
        let message = refusal(json!({ "role": "viewer", "sha256": hash, "expires": "soon" }));
        assert!(message.contains("must be a time"), "{message}");
        let message = refusal(json!({ "role": "predictor", "sha256": hash, "code": true }));
        assert!(message.starts_with("spec.code: is for tokens that push models"), "{message}");
        for (role, models) in [("admin", json!([])), ("deployer", json!(["search-*"]))] {
            let message = refusal(json!({ "role": role, "sha256": hash, "team": "fraud", "models": models }));
            assert!(message.starts_with("spec.team: "), "{message}");
        }
        assert!(serde_json::from_value::<Token>(json!({ "role": "anyone", "sha256": hash })).is_err());
    }

    #[test]
    fn roles_keep_their_names() {
        let roles = [Role::Anyone, Role::Viewer, Role::Predictor, Role::Deployer, Role::Admin];
        assert_eq!(
            roles.map(|role| role.to_string()),
            ["anyone", "viewer", "predictor", "deployer", "admin"]
        );
    }
}
