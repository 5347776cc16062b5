//! Names the caller of a request: its token, its stream, or else the program in its `User-Agent`.

use std::fmt;

use http::header::USER_AGENT;

use crate::context::RequestContext;

const AGENT_CHARACTERS_MAX: usize = 32;
/// Enough for `job:` and the longest name of a job.
const JOB_CHARACTERS_MAX: usize = 132;
const JOB_PREFIX: &str = "job:";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum CallerName<'a> {
    /// Such as `token:mobile`.
    Named(&'a str),
    /// The name after `job:`.
    Stream(&'a str),
    /// How the caller has signed in, such as `anonymous`, and its program.
    Agent(&'a str, &'a str),
}

impl<'a> CallerName<'a> {
    /// The callers for which a table has no space.
    pub(super) const OTHERS: Self = Self::Named("others");

    /// `None` if the request is not watched.
    pub(super) fn new(context: &'a RequestContext<'_>) -> Option<Self> {
        if context.is_self_test || context.is_trial {
            return None;
        }
        let principal = context.principal.as_str();
        if principal.starts_with("token:") {
            return Some(Self::Named(principal));
        }
        // The subject of a JWT may be a person.
        let kind = principal.split(':').next().unwrap_or_default();
        let header = context.metadata.and_then(|headers| headers.get(USER_AGENT)?.to_str().ok());
        let is_in_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"._:-".contains(byte);
        let header = header.unwrap_or_default();
        let product = &header[..header.bytes().take(JOB_CHARACTERS_MAX).take_while(is_in_name).count()];
        Some(match product.strip_prefix(JOB_PREFIX) {
            Some(job) if context.transaction.is_some() && kind != "jwt" => Self::Stream(job),
            _ if product.is_empty() => Self::Named(kind),
            _ => Self::Agent(kind, &product[..product.len().min(AGENT_CHARACTERS_MAX)]),
        })
    }

    pub(super) fn is_agent(self) -> bool {
        matches!(self, Self::Agent(..))
    }
}

impl fmt::Display for CallerName<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named(name) => formatter.write_str(name),
            Self::Stream(job) => write!(formatter, "{JOB_PREFIX}{job}"),
            Self::Agent(kind, product) => write!(formatter, "{kind}/{product}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;
    use starling_domain::Principal;

    use super::*;

    #[test]
    fn a_name_has_neither_a_person_nor_a_version_nor_markup() {
        let long = "a".repeat(200);
        for (principal, agent, is_stream, expected) in [
            ("token:mobile", "okhttp/4.12", false, "token:mobile"),
            ("jwt:eva@example.com", "okhttp/4.12", false, "jwt/okhttp"),
            ("anonymous", "<b>bold</b>", false, "anonymous"),
            ("local", "Mozilla/5.0 (X11)", false, "local/Mozilla"),
            ("secret", "job:payments tonic/0.14", true, "job:payments"),
            ("anonymous", "job:payments", false, "anonymous/job:payments"),
            ("local", &long, false, &format!("local/{}", &long[..32])),
        ] {
            let headers = HeaderMap::from_iter([(USER_AGENT, agent.parse().unwrap())]);
            let context = RequestContext {
                metadata: Some(&headers),
                transaction: is_stream.then(|| "group".into()),
                ..RequestContext::new(Principal::named(principal))
            };
            assert_eq!(CallerName::new(&context).unwrap().to_string(), expected);
        }
    }
}
