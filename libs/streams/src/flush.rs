//! Sends the writer's queued predictions at once, and waits until the brokers have accepted or refused them.

// The binding's flush waits out `linger.ms`, and checks for the result only ten times a second.
#![allow(unsafe_code)]

use rdkafka::bindings::rd_kafka_flush;
use rdkafka::error::{IsError, KafkaError};
use rdkafka::producer::{Producer, ProducerContext, ThreadedProducer};

use super::clients::BROKER_TIMEOUT;

/// Returns once the writer's own thread has collected the last delivery report.
pub(super) fn flush<C: ProducerContext + 'static>(writer: &ThreadedProducer<C>) -> Result<(), KafkaError> {
    // SAFETY: The client is alive while it is borrowed, and any thread may flush it.
    let code = unsafe { rd_kafka_flush(writer.client().native_ptr(), BROKER_TIMEOUT.as_millis() as i32) };
    if code.is_error() { Err(KafkaError::Flush(code.into())) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use rdkafka::ClientConfig;
    use rdkafka::mocking::MockCluster;
    use rdkafka::producer::{BaseRecord, DefaultProducerContext};

    use super::*;

    #[test]
    fn queued_answers_do_not_wait_for_the_linger_time() {
        let brokers = MockCluster::new(1).unwrap();
        brokers.create_topic("scores", 8, 1).unwrap();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", brokers.bootstrap_servers()).set("linger.ms", "100000");
        let writer: ThreadedProducer<DefaultProducerContext> = config.create().unwrap();
        for partition in 0..8 {
            writer.send(BaseRecord::to("scores").partition(partition).key("ada").payload("{}")).unwrap();
        }
        assert_eq!(flush(&writer), Ok(()));
        for partition in 0..8 {
            assert_eq!(writer.client().fetch_watermarks("scores", partition, BROKER_TIMEOUT), Ok((0, 1)));
        }
    }
}
