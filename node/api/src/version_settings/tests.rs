use clap::Parser;

use super::*;

#[derive(Debug, Parser)]
struct Line {
    #[command(flatten)]
    settings: VersionSpec,
}

fn settings(line: &str) -> Result<VersionSettings, String> {
    let words = std::iter::once("push").chain(line.split_whitespace());
    Line::try_parse_from(words)
        .map_err(|error| error.to_string())?
        .settings
        .checked_settings()
        .map_err(|error| error.to_string())
}

#[test]
fn every_flag_becomes_its_setting() {
    let line = "--max-batch 32 --max-queue-delay 2ms --oversize refuse --mode local --device cpu \
                --instances 2 --threads 3 --spinning --max-queue 7 --queue-timeout 250ms \
                --max-run-time 10s --priority-levels 3 --default-priority-level 2 --max-memory 2GiB --quiet";

    let expected = VersionSettings {
        batching: Some(BatchingSettings {
            max_batch: 32,
            max_queue_delay_us: 2_000,
            disabled: false,
            refuse_oversize: true,
        }),
        instances: 2,
        max_queue: 7,
        max_run_time_ms: 10_000,
        threads: 3,
        spinning: true,
        mode: InstanceMode::Local.into(),
        device: DeviceKind::Cpu.into(),
        priority_levels: 3,
        default_priority_level: 2,
        queue_timeout_us: 250_000,
        quiet: true,
        max_memory_bytes: 2 << 30,
    };

    assert_eq!(settings(line), Ok(expected));
    assert_eq!(
        describe(&expected),
        "maxBatch 32, maxQueueDelay 2ms, oversize refuse, mode local, device cpu, instances 2, \
         threads 3, spinning, maxQueue 7, queueTimeout 250ms, maxRunTime 10s, priorities 3, \
         default priority 2, maxMemory 2GiB, quiet"
    );

    assert!(settings("--no-batching").unwrap().batching.unwrap().disabled);
}

#[test]
fn without_flags_nothing_is_set() {
    let defaults =
        VersionSettings { batching: Some(BatchingSettings::default()), ..VersionSettings::default() };
    assert_eq!(settings(""), Ok(defaults));
    assert_eq!(describe(&defaults), "");
}

#[test]
fn typing_mistakes_get_a_suggestion() {
    for (line, expected) in [
        ("--mode locl", "a similar value exists: 'local'"),
        ("--devise gpu", "a similar argument exists: '--device'"),
        ("--max-run-time soon", "'soon' is not a duration"),
        ("--priority-levels 65", "more than 64"),
        ("--max-memory 1.5", "'1.5' is not a size such as 512MiB or 2GiB"),
        ("--max-memory 2", "(--max-memory) is 2B; at least 64MiB is needed"),
        ("--priority-levels 3 --default-priority-level 4", "is 4, of 3 levels"),
        ("--default-priority-level 2", "is 2, of 1 levels"),
        ("--queue-timeout 25h", "at most 86400s is possible"),
        ("--instances 100000", "(--instances) is 100000; at most 64 is possible"),
        ("--max-queue-delay 20s", "(--max-queue-delay) is 20s; at most 1s is possible"),
        ("--oversize refuse", "(--max-batch)"),
    ] {
        let reason = settings(line).unwrap_err();
        assert!(reason.contains(expected), "{reason} should contain {expected}");
    }
}

#[test]
fn flags_and_a_manifest_give_the_same_settings() {
    let manifest = serde_json::json!({
        "artifact": "m.onnx", "maxMemory": "2GiB", "spinning": null, "priorities": null,
        "batching": { "maxBatch": 8, "disabled": true }, "options": { "maxTokens": 64 },
    });
    let spec: VersionSpec = starling_rollouts::manifest::reader::read(&manifest, &manifest).unwrap();
    let flags =
        Line::parse_from("push --max-memory 2GiB --max-batch 8 --no-batching --max-tokens 64".split(' '));
    assert_eq!(spec.settings(), flags.settings.settings());
    assert_eq!(
        spec.options.added_to(serde_json::Map::new()),
        flags.settings.options.added_to(serde_json::Map::new())
    );
    assert_eq!(from_stored(&to_stored(spec.settings())), spec.settings());
}
