//! Fetches OAuth tokens for brokers and schema registries from an identity provider. This build of Kafka's client
//! cannot do that.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rdkafka::client::OAuthToken;
use rdkafka::message::Timestamp;
use serde::Deserialize;
use starling_rows::RowsError;

use super::properties::redacted;

pub(super) const PREFIX: &str = "sasl.oauthbearer.";
/// The Rust binding of Kafka's client cannot pass extensions on with a token.
const EXTENSIONS: &str = "sasl.oauthbearer.extensions";
/// Longest wait for a token.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_TOKEN_TTL: Duration = Duration::from_mins(5);
const REFUSAL_CHARACTERS_MAX: usize = 200;

/// Source of tokens, configured by the properties that librdkafka has for it.
#[derive(Default)]
pub(super) struct TokenProvider {
    properties: BTreeMap<String, String>,
    /// Error of the last attempt to fetch a token.
    reason: Mutex<Option<String>>,
}

#[derive(Deserialize)]
struct TokenResponse {
    access_token: String,
    /// Seconds. Some providers send the number as a string.
    expires_in: Option<serde_json::Value>,
}

impl TokenResponse {
    fn lifetime(&self) -> Duration {
        let seconds = self
            .expires_in
            .as_ref()
            .and_then(|value| value.as_u64().or_else(|| value.as_str()?.parse().ok()));
        seconds.map_or(DEFAULT_TOKEN_TTL, Duration::from_secs)
    }
}

impl TokenProvider {
    pub(super) fn new(endpoint: &str, client_id: &str, secret: &str, scope: Option<&str>) -> Self {
        let given = [("token.endpoint.url", endpoint), ("client.id", client_id), ("client.secret", secret)];
        let given = given.into_iter().chain(scope.map(|scope| ("scope", scope)));
        Self::from_brokers(
            &given.map(|(name, value)| (format!("{PREFIX}{name}"), value.to_owned())).collect(),
        )
    }

    /// Uses the identity provider that the properties name for the brokers.
    pub(super) fn from_brokers(properties: &BTreeMap<String, String>) -> Self {
        let mut properties = properties.clone();
        properties.retain(|name, _| name.starts_with(PREFIX));
        Self { properties, reason: Mutex::default() }
    }

    /// Takes the properties for tokens, and also returns those that are left for the client. Fails if the
    /// brokers need something that cannot be sent.
    pub(super) fn take(
        properties: &BTreeMap<String, String>,
    ) -> Result<(Arc<Self>, BTreeMap<String, String>), RowsError> {
        let mechanisms = ["sasl.mechanism", "sasl.mechanisms"].map(|name| properties.get(name));
        let is_used = mechanisms.into_iter().flatten().any(|name| name.eq_ignore_ascii_case("OAUTHBEARER"));
        if is_used && properties.contains_key(EXTENSIONS) {
            let reason = format!(
                "{EXTENSIONS} is set, and Starling cannot send extensions with a token. If the brokers need them, as Confluent Cloud does, use an API key: sasl.mechanism=PLAIN with sasl.username and sasl.password"
            );
            return Err(RowsError::Refused(reason));
        }
        let mut others = properties.clone();
        others.retain(|name, _| !name.starts_with(PREFIX));
        Ok((Arc::new(Self::from_brokers(properties)), others))
    }

    pub(super) fn are_configured(&self) -> bool {
        !self.properties.is_empty()
    }

    /// Reason why the last token could not be fetched.
    pub(super) fn last_error(&self) -> Option<String> {
        self.reason.lock().clone()
    }

    /// Fetches a new token. Blocks the thread.
    pub(super) fn fetch(&self) -> Result<OAuthToken, Box<dyn Error>> {
        let fetched =
            self.fetch_token().map_err(|error| format!("no token from the identity provider: {error}"));
        *self.reason.lock() = fetched.as_ref().err().cloned();
        Ok(fetched?)
    }

    fn fetch_token(&self) -> Result<OAuthToken, Box<dyn Error>> {
        let property = |name: &str| self.properties.get(&format!("{PREFIX}{name}")).map(String::as_str);
        let needed = |name: &str| property(name).ok_or_else(|| format!("{PREFIX}{name} is not set"));
        let id = needed("client.id")?;
        let secret = needed("client.secret")?;
        let form = url::form_urlencoded::Serializer::new(String::new())
            .append_pair("grant_type", "client_credentials")
            .extend_pairs(property("scope").map(|scope| ("scope", scope)))
            .finish();

        let client = reqwest::blocking::Client::builder()
            .timeout(TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .build()?;
        let response = client
            .post(needed("token.endpoint.url")?)
            .basic_auth(id, Some(secret))
            .header(reqwest::header::CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(form)
            .send()
            // The address may contain credentials.
            .map_err(reqwest::Error::without_url)?;

        let status = response.status();
        let text = response.text().map_err(reqwest::Error::without_url)?;
        if !status.is_success() {
            let secrets = [secret.to_owned(), STANDARD.encode(format!("{id}:{secret}"))];
            let message: String = redacted(&text, &secrets).chars().take(REFUSAL_CHARACTERS_MAX).collect();
            return Err(format!("it responded with {status}: {message}").into());
        }

        // The parser's error may quote the token.
        let answer: TokenResponse = serde_json::from_str(&text).map_err(|_| "its response is not a token")?;
        let duration = answer.lifetime();
        let now = Timestamp::now().to_millis().unwrap_or_default();
        Ok(OAuthToken {
            token: answer.access_token,
            principal_name: id.to_owned(),
            lifetime_ms: now.saturating_add(i64::try_from(duration.as_millis())?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lifetime_is_a_number_or_a_string() {
        for (expires_in, seconds) in [("3599", 3599), (r#""3599""#, 3599), ("null", 300)] {
            let text = format!(r#"{{"access_token": "t", "expires_in": {expires_in}}}"#);
            assert_eq!(serde_json::from_str::<TokenResponse>(&text).unwrap().lifetime().as_secs(), seconds);
        }
    }

    #[test]
    fn extensions_are_refused_where_they_would_be_sent() {
        let set = |mechanism: &str| -> BTreeMap<String, String> {
            let pairs = [("sasl.mechanism", mechanism), (EXTENSIONS, "logicalCluster=lkc-1")];
            pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
        };
        let refused = TokenProvider::take(&set("OAUTHBEARER")).err().unwrap().to_string();
        assert!(refused.starts_with("sasl.oauthbearer.extensions is set"), "{refused}");
        let (_, others) = TokenProvider::take(&set("PLAIN")).unwrap();
        assert_eq!(others.into_keys().collect::<Vec<_>>(), ["sasl.mechanism"]);
    }
}
