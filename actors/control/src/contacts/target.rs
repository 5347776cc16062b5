//! The address of a request. A user and a password in it become Basic authentication, as in curl.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Uri;
use hyper::header::HeaderValue;
use percent_encoding::percent_decode_str;

use super::not_told::NotTold;

#[derive(Debug)]
pub(super) struct Target {
    /// The address without user and password.
    pub uri: Uri,
    pub authorization: Option<HeaderValue>,
    /// Texts that no error may show: the path, and the password as it is written and as it is sent.
    secrets: Vec<String>,
}

impl Target {
    /// Errors contain no part of the address.
    pub fn read(url: &str) -> Result<Self, NotTold> {
        let wrong = |error: &dyn std::fmt::Display| NotTold::Address(error.to_string());
        let uri: Uri = url.parse().map_err(|error: hyper::http::uri::InvalidUri| wrong(&error))?;
        if !matches!(uri.scheme_str(), Some("http" | "https")) {
            return Err(wrong(&"other protocols are not supported"));
        }
        // Some servers repeat the path in their answers. It may be a secret that lets anybody post there.
        let path = uri.path_and_query().map_or("", |path| path.as_str()).to_owned();
        let mut secrets: Vec<String> = [path].into_iter().filter(|path| path.len() > 1).collect();
        let Some((user_and_password, host)) =
            uri.authority().and_then(|authority| authority.as_str().rsplit_once('@'))
        else {
            return Ok(Self { uri, authorization: None, secrets });
        };
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let (user, password) = user_and_password.split_once(':').unwrap_or((user_and_password, ""));
        let credentials = STANDARD.encode(format!("{}:{}", decoded(user), decoded(password)));
        secrets.extend([password.to_owned(), decoded(password), credentials.clone()]);
        secrets.retain(|secret| !secret.is_empty());
        let mut authorization =
            HeaderValue::try_from(format!("Basic {credentials}")).map_err(|error| wrong(&error))?;
        authorization.set_sensitive(true);
        let authority = host.parse().map_err(|error: hyper::http::uri::InvalidUri| wrong(&error))?;
        let mut parts = uri.into_parts();
        parts.authority = Some(authority);
        let uri = Uri::from_parts(parts).map_err(|error| wrong(&error))?;
        Ok(Self { uri, authorization: Some(authorization), secrets })
    }

    /// Removes the secrets from a server's answer, in case it has repeated them.
    pub fn without_secrets(&self, said: &str) -> String {
        self.secrets.iter().fold(said.to_owned(), |said, secret| said.replace(secret, "…"))
    }
}

/// Appends a path to an address, which may end with `/` and have parameters.
pub(crate) fn below(url: &str, path: &str) -> String {
    let (base, parameters) = url.split_at(url.find(['?', '#']).unwrap_or(url.len()));
    format!("{}{path}{parameters}", base.trim_end_matches('/'))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn user_and_password_go_into_a_header_and_nowhere_else() {
        for (url, asked, authorization) in [
            ("http://host:9093/hook", "http://host:9093/hook", None),
            (
                "http://me:p%40ss%3Aw%2Frd@host:9093/hook?a=b",
                "http://host:9093/hook?a=b",
                Some("me:p@ss:w/rd"),
            ),
            ("https://token@[::1]/", "https://[::1]/", Some("token:")),
        ] {
            let target = Target::read(url).unwrap();
            let expected = authorization.map(|plain| format!("Basic {}", STANDARD.encode(plain)));
            let shown = target.authorization.as_ref().map(|value| value.to_str().unwrap().to_owned());
            assert_eq!((target.uri.to_string(), shown), (asked.to_owned(), expected), "{url}");
        }
        let said = "no me:p@ss (p%40ss, bWU6cEBzcw==) at /hook/hush";
        let target = Target::read("http://me:p%40ss@host/hook/hush").unwrap();
        assert_eq!(target.without_secrets(said), "no me:… (…, …) at …");
    }

    #[test]
    fn a_path_is_put_below_any_address() {
        for (url, expected) in [
            ("http://host", "http://host/api"),
            ("http://host/", "http://host/api"),
            ("http://host/prefix//", "http://host/prefix/api"),
            ("http://host/prefix/?token=1", "http://host/prefix/api?token=1"),
        ] {
            assert_eq!(below(url, "/api"), expected);
        }
    }
}
