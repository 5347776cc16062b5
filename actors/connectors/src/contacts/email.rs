//! Sends messages as mail, by SMTP.

use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use schemars::JsonSchema;
use serde::Deserialize;
use starling_resources::{FieldError, Secret};
use starling_strings::shorten;

use super::delivery_error::{DeliveryError, UndeliveredMail};
use super::message::Message;
use super::smtp::SmtpServer;

const SUBJECT_MAX: usize = 200;
const RECIPIENTS_MAX: usize = 50;

/// Email notifications.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Email {
    /// `HOST` or `HOST:PORT` of the server that takes the mail.
    pub server: String,
    /// How the connection is protected.
    #[serde(default)]
    pub tls: TlsMode,
    /// The user name for the login. Without it, Starling does not log in.
    #[serde(default)]
    pub username: Option<String>,
    /// The password of `username`.
    #[serde(default)]
    pub password: Option<Secret>,
    /// The sender, such as `Starling <starling@example.org>`.
    pub from: String,
    /// The receivers.
    pub to: Vec<String>,
}

/// How a connection to a mail server is protected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum TlsMode {
    /// TLS from the start; port 465.
    #[default]
    Implicit,
    /// TLS after the server's greeting; port 587. Refused if the server does not offer it.
    StartTls,
    /// No encryption; port 25. Only for servers on the same machine or network.
    None,
}

impl Email {
    pub(super) fn check(&self) -> Result<(), FieldError> {
        let invalid = |path: &str, problem: String| FieldError::new(format!("spec.email.{path}"), problem);
        self.host_and_port().ok_or_else(|| {
            invalid("server", format!("is '{}' and must be HOST or HOST:PORT", self.server))
        })?;
        let mailbox = |path: &str, text: &str| {
            let parsed: Result<Mailbox, _> = text.parse();
            parsed.map_err(|_| {
                invalid(path, format!("'{text}' is not an email address such as ops@example.org"))
            })
        };
        mailbox("from", &self.from)?;
        for (index, to) in self.to.iter().enumerate() {
            mailbox(&format!("to[{index}]"), to)?;
        }
        if self.to.is_empty() || self.to.len() > RECIPIENTS_MAX {
            return Err(invalid("to", format!("must name 1 to {RECIPIENTS_MAX} addresses")));
        }
        if self.username.is_some() != self.password.is_some() {
            return Err(invalid("username", "and password must be set together".to_owned()));
        }
        Ok(())
    }

    fn host_and_port(&self) -> Option<(&str, u16)> {
        let default = match self.tls {
            TlsMode::Implicit => 465,
            TlsMode::StartTls => 587,
            TlsMode::None => 25,
        };
        let (host, port) = match self.server.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().ok()?),
            None => (self.server.as_str(), default),
        };
        let is_host_character = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-');
        (!host.is_empty() && host.chars().all(is_host_character)).then_some((host, port))
    }

    /// Makes one attempt to send `message`. `password` is the resolved value of the secret in `self.password`.
    /// `missed` holds the recipients that earlier attempts have not reached. If the server has deferred some of them
    /// with a temporary error, this attempt goes only to those.
    pub(super) async fn send(
        &self,
        message: &Message,
        cluster: &str,
        password: Option<String>,
        missed: &UndeliveredMail,
    ) -> Result<(), DeliveryError> {
        let invalid = |error: &dyn std::fmt::Display| DeliveryError::Address(error.to_string());
        let from = self.from.parse::<Mailbox>().map_err(|error| invalid(&error))?;
        let to: Result<Vec<Mailbox>, _> = self.to.iter().map(|to| to.parse()).collect();
        let mut to = to.map_err(|error| invalid(&error))?;
        to.retain(|to| {
            missed.deferred_mailboxes.is_empty()
                || missed.deferred_mailboxes.contains_key(&to.email.to_string())
        });
        let (host, port) = self
            .host_and_port()
            .ok_or_else(|| invalid(&format_args!("'{}' is not a mail server", self.server)))?;
        let login =
            self.username.clone().zip(password).map(|(name, password)| Credentials::new(name, password));
        let server = SmtpServer { host, port, tls: self.tls, login };
        let mail = |to: &[Mailbox]| {
            let mail = self.mail(message, cluster, to).map_err(|error| invalid(&error))?;
            Ok(mail.formatted())
        };
        let (newly_missed, has_any_recipient) = server.send(&from.email, to, mail).await?;
        // Merge this attempt with the earlier ones. The result is an error unless every recipient has the mail.
        missed.result_after_attempt(newly_missed, has_any_recipient)
    }

    /// Builds the email. Its `Message-ID` is the same in every attempt, so that duplicates can be recognized. Its reply
    /// headers put all messages of this cluster about one topic (`message.about`) into one thread.
    fn mail(
        &self,
        message: &Message,
        cluster: &str,
        to: &[Mailbox],
    ) -> Result<lettre::Message, Box<dyn std::error::Error>> {
        let from: Mailbox = self.from.parse()?;
        let domain = from.email.domain().to_owned();
        let mail_id = |key: &str| {
            let sanitize =
                |c: char| if c.is_ascii_alphanumeric() || matches!(c, '.' | '-') { c } else { '_' };
            format!("<starling.{}@{domain}>", key.chars().map(sanitize).collect::<String>())
        };
        let thread = mail_id(&format!("{cluster}.{}", message.about));
        let mut mail = lettre::Message::builder()
            .from(from)
            .subject(shorten(&message.title.replace(char::is_control, " "), SUBJECT_MAX))
            .message_id(Some(mail_id(&message.id)))
            .in_reply_to(thread.clone())
            .references(thread)
            .header(ContentType::TEXT_PLAIN);

        for recipient in to {
            mail = mail.to(recipient.clone());
        }

        let labels: String =
            message.labels.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
        let links = message.runbook.as_deref().into_iter().chain(message.url());
        let links: String = links.map(|link| format!("    {link}\n")).collect();
        let Message { title, reason, command, .. } = message;
        let body = format!("{title}\n\n{reason}\n\n{labels}\n    {command}\n{links}");
        Ok(mail.body(body)?)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::message::{SubjectState, example};
    use super::*;

    fn email(change: serde_json::Value) -> Email {
        let mut fields = json!({ "server": "mail.example", "from": "Starling <s@example.org>", "to": ["ops@example.org"] });
        fields.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn what_is_no_address_is_refused_and_nobody_gets_a_header_in() {
        assert_eq!(email(json!({})).check(), Ok(()));
        for (change, path) in [
            (json!({ "to": [] }), "spec.email.to: "),
            (json!({ "to": ["ops@example.org", "ops"] }), "spec.email.to[1]: 'ops' is not an email address"),
            (json!({ "from": "s@example.org\r\nBcc: all@example.org" }), "spec.email.from: "),
            (json!({ "server": "mail.example\r\nDATA" }), "spec.email.server: "),
            (json!({ "server": "mail.example:smtp" }), "spec.email.server: "),
            (json!({ "username": "s" }), "spec.email.username: and password must be set together"),
        ] {
            let refused = email(change).check().unwrap_err().to_string();
            assert!(refused.starts_with(path), "{refused}");
        }
        let hostile =
            Message { title: "held\r\nBcc: all@example.org".to_owned(), ..example(SubjectState::Problem) };
        let to = ["ops@example.org".parse().unwrap()];
        let mail =
            String::from_utf8(email(json!({})).mail(&hostile, "c1", &to).unwrap().formatted()).unwrap();
        let (headers, _) = mail.split_once("\r\n\r\n").unwrap();
        assert!(!headers.contains("\r\nBcc"), "{mail}");
    }

    #[test]
    fn all_mails_of_a_cluster_about_one_thing_are_one_thread_and_a_repeat_has_the_same_id() {
        let to = ["ops@example.org".parse().unwrap()];
        let mail = email(json!({})).mail(&example(SubjectState::Problem), "c1", &to).unwrap().formatted();
        let mail = String::from_utf8(mail).unwrap();
        for header in [
            "Subject: Rollout digits-v2 of model digits is held\r\n",
            "Message-ID: <starling.17-0@example.org>\r\n",
            "References: <starling.c1.rollout_digits-v2@example.org>\r\n",
        ] {
            assert!(mail.contains(header), "{mail}");
        }
    }
}
