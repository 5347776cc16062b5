//! Sends a mail to a server by SMTP. If the server refuses one mailbox, the others still get the mail.

use std::time::Duration;

use lettre::Address;
use lettre::message::Mailbox;
use lettre::transport::smtp::Error;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{AsyncSmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, Extension, MailBodyParameter, MailParameter};
use starling_strings::shorten;

use super::delivery_error::{DeliveryError, UndeliveredMail};
use super::email::TlsMode;

/// Time limit for all steps before the body of the mail is sent.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for the server to accept the text. It may scan the mail first.
const ACCEPT_TIMEOUT: Duration = Duration::from_mins(1);
/// Time limit for closing the connection. The mail is delivered by then.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest part of a server's refusal that is kept, in characters.
const REASON_MAX: usize = 300;
const MECHANISMS: [Mechanism; 2] = [Mechanism::Plain, Mechanism::Login];

pub(super) struct SmtpServer<'a> {
    pub host: &'a str,
    pub port: u16,
    pub tls: TlsMode,
    pub login: Option<Credentials>,
}

/// A connection on which only the text of the mail is left to send.
struct OpenTransaction {
    connection: AsyncSmtpConnection,
    mail: Vec<u8>,
    missed: UndeliveredMail,
    /// Whether the server has accepted at least one mailbox.
    has_accepted_recipient: bool,
}

impl SmtpServer<'_> {
    /// Sends one mail. The callback `mail` builds its text from the list of recipients, which omits non-ASCII addresses
    /// if the server does not support them. Returns the recipients that were not reached, and whether anybody was.
    pub async fn send(
        &self,
        from: &Address,
        to: Vec<Mailbox>,
        mail: impl FnOnce(&[Mailbox]) -> Result<Vec<u8>, DeliveryError>,
    ) -> Result<(UndeliveredMail, bool), DeliveryError> {
        let started = tokio::time::timeout(TIMEOUT, self.begin(from, to, mail)).await;
        let OpenTransaction { mut connection, mail, missed, has_accepted_recipient } =
            started.map_err(|_| DeliveryError::TimedOut(TIMEOUT))??;
        if has_accepted_recipient {
            let reply = tokio::time::timeout(ACCEPT_TIMEOUT, connection.message(&mail)).await;
            reply
                .map_err(|_| DeliveryError::Unanswered(ACCEPT_TIMEOUT))?
                .map_err(|error| delivery_error(&error))?;
        }
        let _ = tokio::time::timeout(QUIT_TIMEOUT, connection.quit()).await;
        Ok((missed, has_accepted_recipient))
    }

    /// Connects, and sends the commands that precede the text of the mail: `MAIL FROM`, `RCPT TO` and `DATA`.
    async fn begin(
        &self,
        from: &Address,
        to: Vec<Mailbox>,
        mail: impl FnOnce(&[Mailbox]) -> Result<Vec<u8>, DeliveryError>,
    ) -> Result<OpenTransaction, DeliveryError> {
        let mut connection = self.connect(from.domain()).await?;
        let mut missed = UndeliveredMail::default();
        let supports = |extension| connection.server_info().supports_feature(extension);
        let supports_utf_8 = supports(Extension::SmtpUtfEight);
        let supports_8_bit = supports(Extension::EightBitMime);

        let (to, unsupported): (Vec<Mailbox>, Vec<Mailbox>) =
            to.into_iter().partition(|to| supports_utf_8 || is_ascii(&to.email));
        for to in unsupported {
            let reason = "the server takes no address with such letters (SMTPUTF8)".to_owned();
            missed.refused_mailboxes.insert(to.email.to_string(), reason);
        }

        let mail = if to.is_empty() { Vec::new() } else { mail(&to)? };
        let mut parameters = Vec::new();
        if to.iter().map(|to| &to.email).chain([from]).any(|address| !is_ascii(address)) {
            parameters.push(MailParameter::SmtpUtfEight);
        }
        if supports_8_bit && !mail.is_ascii() {
            parameters.push(MailParameter::Body(MailBodyParameter::EightBitMime));
        }
        connection
            .command(Mail::new(Some(from.clone()), parameters))
            .await
            .map_err(|error| delivery_error(&error))?;

        let mut accepted_recipients = 0;
        for Mailbox { email, .. } in to {
            match connection.command(Rcpt::new(email.clone(), Vec::new())).await {
                Ok(_) => accepted_recipients += 1,
                // An SMTP status code means that the server has rejected only this recipient.
                Err(error) if error.status().is_some() => {
                    let refusals = if error.is_permanent() {
                        &mut missed.refused_mailboxes
                    } else {
                        &mut missed.deferred_mailboxes
                    };
                    refusals.insert(email.to_string(), shorten(&error.to_string(), REASON_MAX).into_owned());
                }
                Err(error) => return Err(delivery_error(&error)),
            }
        }

        if accepted_recipients > 0 {
            connection.command(Data).await.map_err(|error| delivery_error(&error))?;
        }
        Ok(OpenTransaction { connection, mail, missed, has_accepted_recipient: accepted_recipients > 0 })
    }

    async fn connect(&self, domain: &str) -> Result<AsyncSmtpConnection, DeliveryError> {
        let hello_name = hello_name(rustix::system::uname().nodename().to_str().unwrap_or_default(), domain);
        let tls = || {
            let parameters = TlsParameters::new(self.host.to_owned());
            parameters.map_err(|error| DeliveryError::NothingTrusted(error.to_string()))
        };
        let implicit_tls = if self.tls == TlsMode::Implicit { Some(tls()?) } else { None };
        let server = (self.host, self.port);
        let connecting =
            AsyncSmtpConnection::connect_tokio1(server, Some(TIMEOUT), &hello_name, implicit_tls, None);
        let mut connection = connecting.await.map_err(|error| delivery_error(&error))?;
        if self.tls == TlsMode::StartTls {
            connection.starttls(tls()?, &hello_name).await.map_err(|error| delivery_error(&error))?;
        }
        if let Some(login) = &self.login {
            connection.auth(&MECHANISMS, login).await.map_err(|error| delivery_error(&error))?;
        }
        Ok(connection)
    }
}

fn is_ascii(address: &Address) -> bool {
    address.user().is_ascii() && address.domain().is_ascii()
}

fn delivery_error(error: &Error) -> DeliveryError {
    let is_final = error.is_permanent() || error.is_client();
    DeliveryError::Mail { is_final, reason: shorten(&error.to_string(), REASON_MAX).into_owned() }
}

/// Returns the name for the `EHLO` greeting. It is the machine's host name if that is fully qualified. Strict servers
/// refuse a name without a dot, which is common in containers, so the sender's domain is the fallback.
fn hello_name(machine: &str, domain: &str) -> ClientId {
    let is_label =
        |label: &str| !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    let is_fully_qualified = |name: &&str| name.contains('.') && name.split('.').all(is_label);
    let name = [machine, domain].into_iter().find(is_fully_qualified);
    name.map_or(ClientId::Ipv4(std::net::Ipv4Addr::LOCALHOST), |name| ClientId::Domain(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_server_is_greeted_by_a_name_without_a_dot() {
        for (machine, domain, greeted) in [
            ("node-1.example.net", "example.org", "node-1.example.net"),
            ("starling-0", "example.org", "example.org"),
            ("my_host.example.net", "example.org", "example.org"),
            ("starling-0", "localhost", "[127.0.0.1]"),
        ] {
            assert_eq!(hello_name(machine, domain).to_string(), greeted);
        }
    }
}
