//! Measures the tiny model with TLS and a token, and compares it with an echo server that uses the same TLS.

use anyhow::Result;
use starling_bench::access::ServerAccess;
use starling_bench::figures::{Figure, Goal, ratios};
use starling_bench::load::LoadProtocol;
use starling_bench::payload::Payload;
use starling_bench::tls::ClientTls;

use super::{Bench, ScenarioResult};
use crate::harness::contest::BenchEntry;
use crate::harness::contestants::{Starling, default_settings};

const NAME: &str = "tls";
const MODEL: &str = "tiny";
const CLIENTS: usize = 16;

pub(super) fn run(bench: &Bench) -> Result<ScenarioResult> {
    let certificate = bench.file("tls.crt");
    let key = bench.file("tls.key");
    let self_signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    std::fs::write(&certificate, self_signed.cert.pem())?;
    std::fs::write(&key, self_signed.signing_key.serialize_pem())?;
    let tls_flags = ["--tls-cert".as_ref(), certificate.as_os_str(), "--tls-key".as_ref(), key.as_os_str()];
    let mut starling = Starling::start_with(bench, 1, &tls_flags)?;
    starling.serve(MODEL, &bench.models.tiny, default_settings())?;
    let echo = starling.start_echo_with(MODEL, "echo under TLS", &tls_flags)?;
    let pem = std::fs::read(&certificate)?;
    let tls = || ClientTls::new(LoadProtocol::Grpc, Some((&certificate, &pem)));
    let mut entries = [echo.entry(bench, CLIENTS), starling.entry(0, LoadProtocol::Grpc, MODEL, CLIENTS)?];
    set_access(&mut entries[0], ServerAccess::new(&[], Some(tls()?))?)?;
    let token = format!("authorization=Bearer {}", starling.token("bench", "predictor")?);
    set_access(&mut entries[1], ServerAccess::new(&[token], Some(tls()?))?)?;
    let measurements = bench.alternate(NAME, &entries)?;
    let [echo, ours] = &measurements;
    let figure = "16 clients with a token: rate / that of an echo under the same TLS";
    let rows = vec![Figure::new(NAME, figure, Goal::AtLeast(0.53), ratios(&ours.rates(), &echo.rates()))];
    Ok(ScenarioResult { rows, measurements: measurements.into() })
}

fn set_access(entry: &mut BenchEntry, access: ServerAccess) -> Result<()> {
    entry.payload = Payload::clone(&entry.payload).with_access(&access, &entry.served.server)?.into();
    entry.served.access = access;
    Ok(())
}
