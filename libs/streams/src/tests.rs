//! Streams against librdkafka's mock brokers, which can be made to fail a request.

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseProducer, BaseRecord, DefaultProducerContext, Producer};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::clients::BROKER_TIMEOUT;
use super::*;

#[test]
fn a_topic_stands_behind_its_brokers() {
    assert_eq!(topic("kafka://a:9092,b:9092/payments").unwrap(), ("a:9092,b:9092", "payments"));
    for address in ["kafka://a:9092", "kafka:///payments", "kafka://a:9092/", "kafka://a/b/c", "s3://a/b"] {
        assert!(topic(address).is_err(), "{address}");
    }
}

/// Collects the messages that it scores.
#[derive(Default)]
struct Scored(Vec<String>);

impl MessageScorer for Scored {
    fn score(&mut self, messages: &[IncomingMessage<'_>]) -> Result<Vec<OutgoingMessage>, String> {
        self.0.extend(messages.iter().map(|message| String::from_utf8_lossy(message.value).into_owned()));
        Ok(messages.iter().map(|_| OutgoingMessage::Message(b"{}".to_vec(), Vec::new())).collect())
    }
}

/// Two partitions with three messages each. The group has committed two messages of the first.
fn started_stream() -> (MockCluster<'static, DefaultProducerContext>, Stream) {
    let brokers = MockCluster::new(1).unwrap();
    brokers.create_topic("rows", 2, 1).unwrap();
    brokers.create_topic("scores", 1, 1).unwrap();

    let address = brokers.bootstrap_servers();
    let mut config = ClientConfig::new();
    let writer: BaseProducer = config.set("bootstrap.servers", &address).create().unwrap();
    for (partition, offset) in [0, 1].into_iter().flat_map(|it| [(it, 0), (it, 1), (it, 2)]) {
        let value = format!("{partition}:{offset}");
        writer.send(BaseRecord::<str, _>::to("rows").partition(partition).payload(&value)).unwrap();
    }

    writer.flush(BROKER_TIMEOUT).unwrap();
    let member: BaseConsumer = config.set("group.id", "scoring").create().unwrap();
    let mut offsets = TopicPartitionList::new();
    offsets.add_partition_offset("rows", 0, Offset::Offset(2)).unwrap();
    member.commit(&offsets, CommitMode::Sync).unwrap();

    let stream = Stream {
        from: format!("kafka://{address}/rows"),
        to: format!("kafka://{address}/scores"),
        dead_letters: "dead".to_owned(),
        group: "scoring".to_owned(),
        writer: "writer".to_owned(),
        is_exactly_once: false,
        start: Start::Earliest,
        started_in: None,
        properties: BTreeMap::new(),
        speedup: NonZeroU32::MIN,
    };
    (brokers, stream)
}

/// Runs the stream until it has to wait, and returns the reason.
fn until_it_waits(exchange: &mut Exchange<'_>, scored: &mut Scored) -> String {
    let deadline = Instant::now() + BROKER_TIMEOUT * 2;
    while scored.0.is_empty() && Instant::now() < deadline {
        if let Err(BatchError::RetryLater(reason)) = exchange.next(scored, &mut StreamStatus::default()) {
            return reason;
        }
    }
    panic!("the stream did not wait, and scored {:?}", scored.0);
}

#[test]
fn a_stream_waits_for_offsets_that_cannot_be_read_and_continues_at_them() {
    let (brokers, stream) = started_stream();
    let setup = Setup::new(&stream, false).unwrap();
    let watchdog = ClientWatchdog::default();
    let mut tried = SendAttempts::new();
    let mut scored = Scored::default();
    let mut exchange = Exchange::open(&stream, &setup, &watchdog, &mut tried).unwrap();
    for (error, expected) in [
        (RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN, "offsets cannot be read: "),
        (RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNSTABLE_OFFSET_COMMIT, "an earlier transaction is still open"),
    ] {
        brokers.request_errors(RDKafkaApiKey::OffsetFetch, &[error; 100]);
        let reason = until_it_waits(&mut exchange, &mut scored);
        assert!(reason.contains(expected), "{reason}");
        brokers.clear_request_errors(RDKafkaApiKey::OffsetFetch);
    }
    let mut status = StreamStatus::default();
    let deadline = Instant::now() + BROKER_TIMEOUT * 2;
    while status.messages < 4 && Instant::now() < deadline {
        let _ = exchange.next(&mut scored, &mut status);
    }
    scored.0.sort();
    assert_eq!(scored.0, ["0:2", "1:0", "1:1", "1:2"]);
}

#[test]
fn a_reader_that_waits_for_offsets_can_be_closed() {
    let (brokers, stream) = started_stream();
    let setup = Setup::new(&stream, false).unwrap();
    let watchdog = ClientWatchdog::start(|| std::process::abort(), Duration::ZERO);
    let mut tried = SendAttempts::new();
    let mut exchange = Exchange::open(&stream, &setup, &watchdog, &mut tried).unwrap();
    brokers.request_errors(RDKafkaApiKey::OffsetFetch, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN; 100]);
    until_it_waits(&mut exchange, &mut Scored::default());
    watchdog.watch(|| drop(exchange));
    brokers.clear_request_errors(RDKafkaApiKey::OffsetFetch);

    let next_member = setup.observer(&brokers.bootstrap_servers(), "scoring").unwrap();
    let partitions = clients::partitions(&next_member, "rows", BROKER_TIMEOUT).unwrap();
    let positions = offsets::positions(&next_member, partitions).unwrap();
    let positions = Vec::from_iter(positions.elements().iter().map(|one| one.offset()));
    assert_eq!(positions, [Offset::Offset(2), Offset::Beginning]);
}

#[test]
fn a_pattern_has_the_lag_of_its_topics() {
    let (brokers, stream) = started_stream();
    let setup = Setup::new(&stream, false).unwrap();
    let observer = setup.observer(&brokers.bootstrap_servers(), "scoring").unwrap();
    let assigned = clients::partitions(&observer, "rows", BROKER_TIMEOUT).unwrap();
    for name in ["rows", "^ro.*"] {
        assert_eq!(status::lag(&observer, name, &assigned), Ok(4), "{name}");
    }
}

/// Runs the stream until it has scored so many messages in all.
fn score(exchange: &mut Exchange<'_>, scored: &mut Scored, count: usize) {
    let deadline = Instant::now() + BROKER_TIMEOUT * 4;
    while scored.0.len() < count {
        assert!(Instant::now() < deadline, "only {:?} were scored", scored.0);
        let _ = exchange.next(scored, &mut StreamStatus::default());
    }
}

fn committed(stream: &Stream) -> Vec<Offset> {
    let brokers = topic(&stream.from).unwrap().0;
    let observer = Setup::new(stream, false).unwrap().observer(brokers, &stream.group).unwrap();
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_range("rows", 0, 1);
    let committed = observer.committed_offsets(partitions, BROKER_TIMEOUT).unwrap();
    committed.elements().iter().map(|partition| partition.offset()).collect()
}

#[test]
fn a_failed_commit_is_reported_and_repeated_without_scoring_again() {
    let (brokers, stream) = started_stream();
    let refused = RDKafkaRespErr::RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED;
    brokers.request_errors(RDKafkaApiKey::OffsetCommit, &[refused; 100]);
    let setup = Setup::new(&stream, false).unwrap();
    let watchdog = ClientWatchdog::default();
    let mut tried = SendAttempts::new();
    let mut exchange = Exchange::open(&stream, &setup, &watchdog, &mut tried).unwrap();
    let mut scored = Scored::default();
    score(&mut exchange, &mut scored, 4);

    let reason = until_it_waits(&mut exchange, &mut Scored::default());
    assert!(reason.contains("authorization failed"), "{reason}");
    assert_eq!(committed(&stream), [Offset::Offset(2), Offset::Invalid]);

    brokers.clear_request_errors(RDKafkaApiKey::OffsetCommit);
    for _ in 0..2 {
        assert!(exchange.next(&mut scored, &mut StreamStatus::default()).is_ok());
    }
    assert_eq!(committed(&stream), [Offset::Offset(3); 2]);
    assert_eq!(scored.0.len(), 4);
}

#[test]
fn offsets_are_committed_before_their_partitions_are_given_up() {
    let (brokers, stream) = started_stream();
    let refused = RDKafkaRespErr::RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED;
    brokers.request_errors(RDKafkaApiKey::OffsetCommit, &[refused; 100]);
    let setup = Setup::new(&stream, false).unwrap();
    let watchdog = ClientWatchdog::default();
    let mut tried = SendAttempts::new();
    let mut exchange = Exchange::open(&stream, &setup, &watchdog, &mut tried).unwrap();
    score(&mut exchange, &mut Scored::default(), 4);
    until_it_waits(&mut exchange, &mut Scored::default());

    brokers.clear_request_errors(RDKafkaApiKey::OffsetCommit);
    drop(exchange);
    assert_eq!(committed(&stream), [Offset::Offset(3); 2]);
}
