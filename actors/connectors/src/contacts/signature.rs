//! Signs webhooks as standardwebhooks.com specifies, so that a receiver can verify the sender.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use schemars::JsonSchema;
use serde::Deserialize;
use sha2::Sha256;
use starling_resources::Secret;

use super::address::Address;

/// Any address that takes JSON.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Webhook {
    /// The URL to post to.
    pub url: Address,
    /// The secret of both sides: `whsec_` and base64, or any text. Without it, messages are not signed.
    #[serde(default)]
    pub secret: Option<Secret>,
}

/// Returns the headers of a message that is sent at `unix_seconds`.
pub fn headers(id: &str, unix_seconds: u64, body: &str, secret: Option<&str>) -> Vec<(&'static str, String)> {
    let mut headers = vec![("webhook-id", id.to_owned()), ("webhook-timestamp", unix_seconds.to_string())];
    if let Some(secret) = secret {
        let decoded = secret.strip_prefix("whsec_").and_then(|encoded| STANDARD.decode(encoded).ok());
        let key = decoded.unwrap_or_else(|| secret.as_bytes().to_vec());
        // HMAC accepts keys of any length.
        if let Ok(mut mac) = Hmac::<Sha256>::new_from_slice(&key) {
            mac.update(format!("{id}.{unix_seconds}.{body}").as_bytes());
            let signature = STANDARD.encode(mac.finalize().into_bytes());
            headers.push(("webhook-signature", format!("v1,{signature}")));
        }
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example comes from the specification's own libraries.
    #[test]
    fn a_signature_is_what_the_standard_libraries_expect() {
        let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        let signed =
            headers("msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, r#"{"test": 2432232314}"#, Some(secret));
        assert_eq!(
            signed[2],
            ("webhook-signature", "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=".to_owned())
        );
        assert_eq!(headers("7", 1, "{}", None).len(), 2);
    }
}
