//! The `x-starling-*` headers, which are the same in REST and, as metadata, in gRPC. Requests use them for options.
//! Responses report their routing, such as the prediction id (*decision*) and the route revision (*epoch*). A gRPC
//! response has these values as parameters, and repeats them as metadata only on request.

use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderName, HeaderValue};
use starling_engine::InferError;
use starling_engine::tensor::respond::CLASSES_PARAMETER;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_serving::context::SentDetails;
use starling_serving::{ParameterMap, RequestContext, RoutingKey};

use crate::servers::auth::auth_context::AuthContext;
use crate::servers::parameters;

// Constant names need not be parsed for every request.
const KEY: HeaderName = HeaderName::from_static("x-starling-key");
const MIN_EPOCH: HeaderName = HeaderName::from_static("x-starling-min-epoch");
const QUIET: HeaderName = HeaderName::from_static("x-starling-quiet");
const METADATA: HeaderName = HeaderName::from_static("x-starling-metadata");
const CLASSES: HeaderName = HeaderName::from_static("x-starling-classes");
const CLASSES_BYTES_MAX: usize = 8 << 10;
const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// Parameters with this prefix are repeated as headers.
pub(crate) const PARAMETER_PREFIX: &str = "starling_";
const HEADER_PREFIX: &str = "x-starling-";
/// Longest allowed routing key. Only its hash is used.
const ROUTING_KEY_BYTES_MAX: usize = 1024;

/// Reads the options of a request from its headers and parameters. A header takes precedence over the
/// parameter of the same meaning.
pub(crate) fn request_context<'a>(
    headers: &'a HeaderMap,
    request: &ModelInferRequest,
    auth: &AuthContext,
) -> Result<RequestContext<'a>, InferError> {
    let now = Instant::now();
    auth.models.check(&request.model_name)?;
    let parameters = parameters::read(request)?;
    let call_deadline = grpc_timeout(headers)?.and_then(|timeout| now.checked_add(timeout));
    let in_header = text(headers, &KEY)?.map(|key| RoutingKey::Header(key.to_owned()));
    let in_parameter = || parameters.routing_key.map(RoutingKey::Parameter);
    let is_given = |key: &RoutingKey| !key.as_str().is_empty();
    let routing_key = in_header.filter(is_given).or_else(in_parameter).filter(is_given);
    if routing_key.as_ref().is_some_and(|key| key.as_str().len() > ROUTING_KEY_BYTES_MAX) {
        return Err(InferError::InvalidArgument(format!(
            "the routing key is longer than {ROUTING_KEY_BYTES_MAX} bytes; send a hash of it"
        )));
    }

    Ok(RequestContext {
        principal: auth.principal.clone(),
        deadline: call_deadline,
        routing_key,
        min_epoch: min_epoch(headers)?,
        arrived: now,
        metadata: Some(headers),
        traced: None,
        request_id: "",
        transaction: parameters.group,
        defaults_in_outage: parameters.defaults_in_outage,
        wants_ranking: parameters.wants_ranking,
        input_sources: parameters.mapped,
        is_self_test: false,
        is_trial: false,
        downstream: None,
        as_sent: SentDetails::default(),
        quiet: parameters.quiet || text(headers, &QUIET)?.is_some_and(|quiet| quiet == "true"),
    })
}

/// Time for which the caller of a gRPC method waits.
pub(crate) fn grpc_timeout(headers: &HeaderMap) -> Result<Option<Duration>, InferError> {
    let Some(value) = text(headers, &GRPC_TIMEOUT)? else { return Ok(None) };
    let invalid = || InferError::InvalidArgument(format!("{GRPC_TIMEOUT} '{value}' is not a gRPC timeout"));
    let (digits, unit) = value.split_at_checked(value.len().saturating_sub(1)).ok_or_else(invalid)?;
    if digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(invalid());
    }
    let number: u64 = digits.parse().map_err(|_| invalid())?;
    let timeout = match unit {
        "H" => Duration::from_secs(number * 3_600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return Err(invalid()),
    };
    Ok(Some(timeout))
}

pub(crate) fn min_epoch(headers: &HeaderMap) -> Result<Option<u64>, InferError> {
    let Some(value) = text(headers, &MIN_EPOCH)? else { return Ok(None) };
    match value.parse() {
        Ok(epoch) => Ok(Some(epoch)),
        Err(_) => {
            Err(InferError::InvalidArgument(format!("{MIN_EPOCH} '{value}' is not an epoch (an integer)")))
        }
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>, InferError> {
    let Some(value) = headers.get(name) else { return Ok(None) };
    match value.to_str() {
        Ok(text) => Ok(Some(text)),
        Err(_) => Err(InferError::InvalidArgument(format!("header {name} has characters outside ASCII"))),
    }
}

/// Whether a gRPC response should repeat its parameters as metadata.
pub(crate) fn metadata_is_wanted(headers: &HeaderMap) -> bool {
    headers.get(&METADATA).is_some_and(|value| value == "true")
}

/// Converts the parameters of a response that describe its decision to headers.
pub(crate) fn response_headers<'a>(
    parameters: impl IntoIterator<Item = (&'a str, &'a ParameterChoice)>,
    headers: &mut HeaderMap,
) {
    for (key, choice) in parameters {
        if let Some((name, value)) = response_header(key, choice) {
            headers.insert(name, value);
        }
    }
}

/// Returns the names and values of the parameters that have a value.
pub(crate) fn choices(parameters: &ParameterMap) -> impl Iterator<Item = (&str, &ParameterChoice)> {
    parameters
        .iter()
        .filter_map(|(key, parameter)| Some((key.as_str(), parameter.parameter_choice.as_ref()?)))
}

fn response_header(key: &str, choice: &ParameterChoice) -> Option<(HeaderName, HeaderValue)> {
    let name = match key {
        // Constant names need no allocation.
        "starling_decision" => const { HeaderName::from_static("x-starling-decision") },
        "starling_epoch" => const { HeaderName::from_static("x-starling-epoch") },
        "starling_version" => const { HeaderName::from_static("x-starling-version") },
        "starling_node" => const { HeaderName::from_static("x-starling-node") },
        "starling_propensity" => const { HeaderName::from_static("x-starling-propensity") },
        "starling_rollout" => const { HeaderName::from_static("x-starling-rollout") },
        "starling_arm" => const { HeaderName::from_static("x-starling-arm") },
        "starling_sticky" => const { HeaderName::from_static("x-starling-sticky") },
        _ => {
            let word = key.strip_prefix(PARAMETER_PREFIX)?;
            format!("{HEADER_PREFIX}{}", word.replace('_', "-")).parse().ok()?
        }
    };
    let mut value = match choice {
        ParameterChoice::BoolParam(true) => HeaderValue::from_static("true"),
        ParameterChoice::BoolParam(false) => HeaderValue::from_static("false"),
        ParameterChoice::Int64Param(number) => HeaderValue::from(*number),
        ParameterChoice::Uint64Param(number) => HeaderValue::from(*number),
        ParameterChoice::DoubleParam(number) => number.to_string().parse().ok()?,
        ParameterChoice::StringParam(text) => text.parse().ok()?,
    };
    // Marking a header as sensitive keeps it out of HTTP/2's header compression table. The prediction id differs in
    // every response, and would evict the entries that do repeat.
    value.set_sensitive(key == "starling_decision");
    Some((name, value))
}

/// Repeats the classes of the outputs as a JSON object, if the request asks for it and they fit into a header.
pub(crate) fn add_classes(request_headers: &HeaderMap, answer: &ModelInferResponse, headers: &mut HeaderMap) {
    if request_headers.get(CLASSES).is_none_or(|value| value != "true") {
        return;
    }
    let classes = answer.outputs.iter().filter_map(|output| {
        let listed = output.parameters.get(CLASSES_PARAMETER)?.as_text()?;
        Some((output.name.clone(), serde_json::from_str(listed).ok()?))
    });
    let json = serde_json::Value::Object(classes.collect()).to_string();
    // Characters outside printable ASCII are written as JSON escapes, so that any client can read the header.
    let in_ascii = json.encode_utf16().map(|unit| match u8::try_from(unit) {
        Ok(letter @ b' '..=b'~') => char::from(letter).to_string(),
        _ => format!("\\u{unit:04x}"),
    });
    let value = HeaderValue::try_from(String::from_iter(in_ascii)).ok();
    headers.extend(value.filter(|value| value.len() <= CLASSES_BYTES_MAX).map(|value| (CLASSES, value)));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use starling_domain::Principal;
    use starling_proto::inference::InferParameter;

    use super::*;

    fn local() -> AuthContext {
        AuthContext::unrestricted(Principal::local())
    }

    fn headers(pairs: &[(HeaderName, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()
    }

    fn context(headers: &HeaderMap) -> Result<RequestContext<'_>, InferError> {
        request_context(headers, &ModelInferRequest::default(), &local())
    }

    #[test]
    fn headers_of_a_request_are_read() {
        let headers = headers(&[(KEY, "user-7"), (MIN_EPOCH, "42"), (QUIET, "true"), (GRPC_TIMEOUT, "5S")]);
        let context = context(&headers).unwrap();
        assert_eq!(context.routing_key, Some(RoutingKey::Header("user-7".into())));
        assert_eq!(context.min_epoch, Some(42));
        assert!(context.quiet);
        let left = context.deadline.unwrap() - Instant::now();
        assert!(left > Duration::from_secs(4) && left <= Duration::from_secs(5), "{left:?}");
    }

    #[test]
    fn a_routing_key_in_the_header_wins_over_the_parameter_unless_it_is_empty() {
        let parameter = InferParameter { parameter_choice: Some(ParameterChoice::Int64Param(7)) };
        let parameters = ParameterMap::from([("routing_key".to_owned(), parameter)]);
        let request = ModelInferRequest { parameters, ..ModelInferRequest::default() };
        let key = |headers: &HeaderMap| request_context(headers, &request, &local()).unwrap().routing_key;
        assert_eq!(key(&headers(&[(KEY, "ada")])), Some(RoutingKey::Header("ada".into())));
        assert_eq!(key(&headers(&[(KEY, "")])), Some(RoutingKey::Parameter("7".into())));
        assert_eq!(key(&headers(&[])), Some(RoutingKey::Parameter("7".into())));
    }

    #[test]
    fn grpc_timeouts_have_eight_digits_at_most_and_a_unit() {
        let read = |value: &str| grpc_timeout(&headers(&[(GRPC_TIMEOUT, value)]));
        assert_eq!(read("100m").unwrap(), Some(Duration::from_millis(100)));
        assert_eq!(read("7u").unwrap(), Some(Duration::from_micros(7)));
        assert_eq!(read("99999999H").unwrap(), Some(Duration::from_secs(359_999_996_400)));
        for invalid in ["", "S", "123456789S", "1x", "-1S", "1ü"] {
            let outcome = headers_or_none(invalid).map(|headers| grpc_timeout(&headers));
            assert!(outcome.is_none_or(|outcome| outcome.is_err()), "{invalid}");
        }
    }

    fn headers_or_none(value: &str) -> Option<HeaderMap> {
        let value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
        Some(HeaderMap::from_iter([(GRPC_TIMEOUT, value)]))
    }

    #[test]
    fn metadata_is_repeated_only_if_the_header_is_true() {
        assert!(metadata_is_wanted(&headers(&[(METADATA, "true")])));
        assert!(!metadata_is_wanted(&headers(&[(METADATA, "yes")])));
        assert!(!metadata_is_wanted(&headers(&[])));
    }

    #[test]
    fn an_epoch_that_is_no_number_is_refused() {
        let headers = headers(&[(MIN_EPOCH, "new")]);
        assert!(matches!(context(&headers), Err(InferError::InvalidArgument(_))));
    }

    #[test]
    fn an_answer_repeats_its_starling_parameters_as_headers() {
        let parameter = |choice| InferParameter { parameter_choice: Some(choice) };
        let parameters = ParameterMap::from([
            ("starling_epoch".to_owned(), parameter(ParameterChoice::Int64Param(9))),
            ("starling_sticky".to_owned(), parameter(ParameterChoice::BoolParam(false))),
            ("starling_some_thing".to_owned(), parameter(ParameterChoice::StringParam("a".into()))),
            ("other".to_owned(), parameter(ParameterChoice::Int64Param(1))),
        ]);
        let mut found = HeaderMap::new();
        response_headers(choices(&parameters), &mut found);
        let expected = headers(&[
            (HeaderName::from_static("x-starling-epoch"), "9"),
            (HeaderName::from_static("x-starling-sticky"), "false"),
            (HeaderName::from_static("x-starling-some-thing"), "a"),
        ]);
        assert_eq!(found, expected);
    }

    proptest! {
        #[test]
        fn header_values_of_any_kind_are_read_or_refused(
            name in prop::sample::select(vec![KEY, MIN_EPOCH, QUIET, GRPC_TIMEOUT]),
            value in proptest::collection::vec(any::<u8>(), 0..40),
        ) {
            if let Ok(value) = HeaderValue::from_bytes(&value) {
                let headers = HeaderMap::from_iter([(name, value)]);
                let read = request_context(&headers, &ModelInferRequest::default(), &local());
                prop_assert!(matches!(read, Ok(_) | Err(InferError::InvalidArgument(_))), "{:?}", read);
            }
        }
    }
}
