//! Builds the output record for a Kafka message, and hands it to the producer (the writer).

use std::time::{Duration, Instant};

use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Header, Message, OwnedMessage};
use rdkafka::producer::BaseRecord;

use super::OutgoingMessage;
use super::clients::{BROKER_TIMEOUT, KafkaProducer};

/// The record that is written for a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OutputRecord<'a> {
    pub(super) topic: &'a str,
    /// `None` deletes the earlier value of the key.
    value: Option<Vec<u8>>,
    /// Headers that are added to those of the message.
    headers: Vec<(&'static str, String)>,
}

pub(super) fn position_of(message: &OwnedMessage) -> String {
    let topic = message.topic();
    let partition = message.partition();
    let offset = message.offset();
    format!("the message is at {topic}, partition {partition}, offset {offset}")
}

/// Chooses topic, value and headers. A deletion has no `answer`, and is passed on as a deletion.
pub(super) fn output_record<'a>(
    message: &OwnedMessage,
    answer: Option<OutgoingMessage>,
    to: &'a str,
    dead_letters: &'a str,
) -> OutputRecord<'a> {
    match answer {
        None | Some(OutgoingMessage::Deletion) => {
            OutputRecord { topic: to, value: None, headers: Vec::new() }
        }
        Some(OutgoingMessage::Message(value, headers)) => {
            OutputRecord { topic: to, value: Some(value), headers }
        }
        Some(OutgoingMessage::Refused(reason)) => {
            let value = message.payload().map(<[u8]>::to_vec);
            OutputRecord { topic: dead_letters, value, headers: vec![("starling-error", reason)] }
        }
        Some(OutgoingMessage::Outputs(_)) => output_record(
            message,
            Some(OutgoingMessage::Refused("its outputs were not encoded".to_owned())),
            to,
            dead_letters,
        ),
        Some(OutgoingMessage::TooLarge) => {
            let reason = format!(
                "the brokers refuse the prediction: it is larger than the topic allows, has a time that is too far off, or has no key although the topic requires one; {}",
                position_of(message)
            );
            OutputRecord {
                topic: dead_letters,
                value: Some(Vec::new()),
                headers: vec![("starling-error", reason)],
            }
        }
    }
}

/// Whether the broker refuses the message itself, so that it is useless to send it again.
pub(super) fn is_message_rejected(code: RDKafkaErrorCode) -> bool {
    matches!(
        code,
        RDKafkaErrorCode::MessageSizeTooLarge
            | RDKafkaErrorCode::InvalidRecord
            | RDKafkaErrorCode::InvalidTimestamp
    )
}

/// Sends a record with the key, headers and time of its input message. `index` identifies its delivery report.
/// `is_bare` avoids what a broker may refuse: it omits the input's headers and time, and supplies a missing key.
/// A time before `timestamp_min` is raised to it, and kept in a header.
pub(super) fn send(
    writer: &KafkaProducer,
    message: &OwnedMessage,
    index: usize,
    output_record: &OutputRecord<'_>,
    is_bare: bool,
    timestamp_min: i64,
) -> Result<(), KafkaError> {
    // The headers are copied as a whole: reading a header whose name is not UTF-8 panics.
    let copied = if is_bare { None } else { message.headers().cloned() };
    let mut headers = copied.unwrap_or_default();
    for (key, value) in &output_record.headers {
        headers = headers.insert(Header { key, value: Some(value) });
    }

    let timestamp = if is_bare { None } else { message.timestamp().to_millis() };
    if let Some(original) = timestamp.filter(|millis| *millis < timestamp_min) {
        headers = headers.insert(Header { key: "starling-timestamp", value: Some(&original.to_string()) });
    }

    let mut record = BaseRecord::with_opaque_to(output_record.topic, index).headers(headers);
    if let Some(value) = &output_record.value {
        record = record.payload(value.as_slice());
    }
    let fallback_key = is_bare.then(|| format!("{}-{}", message.partition(), message.offset()));
    if let Some(key) = message.key().or_else(|| fallback_key.as_ref().map(String::as_bytes)) {
        record = record.key(key);
    }

    if let Some(millis) = timestamp {
        record = record.timestamp(millis.max(timestamp_min));
    }

    let started = Instant::now();
    loop {
        match writer.send(record) {
            Ok(()) => return Ok(()),
            // The writer's queue is full.
            Err((KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull), again))
                if started.elapsed() < BROKER_TIMEOUT =>
            {
                record = again;
                std::thread::sleep(Duration::from_millis(10));
            }
            Err((error, _)) => return Err(error),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use rdkafka::Timestamp;

    use super::*;

    pub fn message(offset: i64, value: Option<&[u8]>) -> OwnedMessage {
        let key = Some(b"ada".to_vec());
        let topic = "payments".to_owned();
        OwnedMessage::new(value.map(<[u8]>::to_vec), key, topic, Timestamp::NotAvailable, 2, offset, None)
    }

    #[test]
    fn deletions_go_on_as_deletions_and_dead_letters_repeat_what_came() {
        let deletion = output_record(&message(7, None), None, "scores", "dead");
        assert_eq!(deletion, OutputRecord { topic: "scores", value: None, headers: vec![] });

        let refused = Some(OutgoingMessage::Refused("no JSON".to_owned()));
        let dead = output_record(&message(7, Some(b"?")), refused, "scores", "dead");
        let headers = vec![("starling-error", "no JSON".to_owned())];
        assert_eq!(dead, OutputRecord { topic: "dead", value: Some(b"?".to_vec()), headers });

        let dead = output_record(&message(7, Some(b"?")), Some(OutgoingMessage::TooLarge), "scores", "dead");
        assert_eq!((dead.topic, dead.value), ("dead", Some(vec![])));
        assert!(dead.headers[0].1.ends_with("the message is at payments, partition 2, offset 7"));
    }
}
