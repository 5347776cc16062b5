use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use starling_domain::{Command, ModelCommand, Version};

use super::*;
use crate::placement::footprint::{binding_footprint, peak_bytes};
use crate::placement::rank::{Rank, memory_priorities, rank};
use crate::routing::test_states::TestState;

#[test]
fn the_default_leaves_memory_for_the_node_itself() {
    for (limit, bytes) in [(300_u64, 150), (700, 444), (10_240, 8_192)] {
        assert_eq!(
            MemoryBudget::new(0, Some(limit << 20)),
            MemoryBudget { bytes: bytes << 20, is_strict: false }
        );
    }
    assert_eq!(MemoryBudget::new(7, Some(1)), MemoryBudget { bytes: 7, is_strict: true });
}

#[test]
fn versions_without_traffic_go_first_then_the_least_recently_used_and_no_more_than_needed() {
    let id = |model_id| VersionId { model_id, ordinal: Ordinal::new(1) };
    let started = Instant::now();
    let idle = |seconds| EvictionOrder::Idle(started + Duration::from_secs(seconds));
    let spare = |ordinal| EvictionOrder::Spare(Ordinal::new(ordinal));
    let capacity = |needed, holds: &[EvictionOrder]| {
        let held: Vec<_> = (0..).zip(holds).map(|(number, hold)| (id(number), 25, *hold)).collect();
        free_capacity(100, needed, &held)
    };
    let after = |numbers: &[u64]| Capacity::After(numbers.iter().copied().map(id).collect());
    assert_eq!(capacity(26, &[EvictionOrder::Fixed, idle(3), idle(1), idle(2)]), after(&[2, 3]));
    assert_eq!(capacity(51, &[idle(1), spare(2), idle(0), spare(1)]), after(&[3, 1, 2]));
    assert_eq!(capacity(26, &[EvictionOrder::Busy, idle(3), EvictionOrder::Unloading, idle(2)]), after(&[3]));
    assert_eq!(capacity(26, &[EvictionOrder::Busy; 3]), after(&[]));
    assert_eq!(capacity(76, &[EvictionOrder::Fixed]), Capacity::Exhausted);
}

/// Models with files, processes and native sizes, of which some versions are routed.
fn drawn_cluster(random: &mut StdRng, has_records: bool) -> TestState {
    let mut cluster = TestState::default();
    cluster.join();
    cluster.raise(17);

    for number in 0..random.random_range(2..7) {
        let name = format!("m{number}");
        let count = random.random_range(1..5);
        for _ in 0..count {
            let model = name.parse().unwrap();
            let ordinal = cluster.register_sized(&name, random.random_range(1..150));
            let bytes = random.random_range(1..300);
            let command = match (random.random_range(0..3), has_records) {
                (0, true) => {
                    ModelCommand::SetMemory { model, ordinal, process_bytes: bytes, shared_bytes: 0 }
                }
                (1, true) => {
                    ModelCommand::SetMemory { model, ordinal, process_bytes: 0, shared_bytes: bytes }
                }
                (kind, _) => {
                    ModelCommand::SetSize { model, ordinal, process_bytes: bytes * u64::from(kind == 0) }
                }
            };
            cluster.apply(Command::Model(command));

            cluster.ready(&name, ordinal);
        }

        let newest = format!("v{count}");
        if count > 1 && random.random() {
            cluster.route(&name, &[("v1", 500_000), (&newest, 500_000)])
        } else {
            cluster.route(&name, &[(&newest, 1_000_000)])
        }
    }

    cluster
}

fn with_turns(cluster: &TestState) -> Vec<(MemoryPriority, &Version)> {
    let state = &cluster.state;
    let of_models = state.models.iter().flat_map(|model| {
        memory_priorities(
            model,
            model.versions.values().map(move |version| (rank(state, model, version), &**version)),
        )
    });
    of_models.collect()
}

/// The versions with traffic that a starting node has in the end, if it comes to their loads in this order.
fn admitted(budget: u64, order: &[(MemoryPriority, &Version)]) -> BTreeSet<MemoryPriority> {
    let claims: Vec<_> = order.iter().map(|(turn, version)| (*turn, binding_footprint(version))).collect();
    let mut residents = Residents::default();
    let mut loaded = BTreeSet::new();
    for (index, &(turn, footprint)) in claims.iter().enumerate() {
        let waiting =
            claims[index + 1..].iter().copied().filter(|(turn, _)| turn.rank.is_resident()).collect();
        if claim(budget, residents.clone(), waiting, turn, footprint).is_ok() && turn.rank.is_resident() {
            residents.add(footprint);
            loaded.insert(turn);
        }
    }
    loaded
}

#[test]
fn every_order_of_loads_ends_with_the_same_versions() {
    let mut random = StdRng::seed_from_u64(111);
    let mut with_refusals = 0;
    for _ in 0..300 {
        let cluster = drawn_cluster(&mut random, true);
        let budget = random.random_range(100..1_200);
        let mut order = with_turns(&cluster);
        let first = admitted(budget, &order);
        for _ in 0..20 {
            order.shuffle(&mut random);
            assert_eq!(admitted(budget, &order), first);
        }
        let footprints = order.iter().filter(|(turn, _)| first.contains(turn));
        assert!(peak_bytes(footprints.map(|(_, version)| binding_footprint(version))) <= budget);
        let routed = order.iter().filter(|(turn, _)| turn.rank == Rank::Fixed).count();
        with_refusals += usize::from(first.len() < routed);
    }
    assert!((60..240).contains(&with_refusals), "{with_refusals}");
}

#[test]
fn what_the_released_rule_has_admitted_in_some_order_is_admitted_in_any() {
    let mut random = StdRng::seed_from_u64(1_904);
    for _ in 0..300 {
        let cluster = drawn_cluster(&mut random, false);
        let budget = random.random_range(100..1_200);
        let mut served = with_turns(&cluster);
        served.shuffle(&mut random);
        // A load counted twice its files, and a loaded version what it had turned out to take.
        let mut used = 0;
        served.retain(|(_, version)| {
            let fits = used + 2 * version.size_bytes <= budget;
            used += if fits { version.size_bytes.max(version.process_bytes) } else { 0 };
            fits
        });
        served.shuffle(&mut random);
        let routed = served.iter().map(|(turn, _)| *turn).filter(|turn| turn.rank == Rank::Fixed).collect();
        assert_eq!(admitted(budget, &served), routed);
    }
}

#[test]
fn no_order_of_loads_has_a_lower_peak() {
    let mut random = StdRng::seed_from_u64(3);
    for _ in 0..200 {
        let draw = |_| Footprint { stays: random.random_range(0..50), extra: random.random_range(0..50) };
        let mut footprints: Vec<Footprint> = (0..4).map(draw).collect();
        let peak = peak_bytes(footprints.clone());
        let peak_of_some_order = |_| {
            footprints.shuffle(&mut random);
            let before = |index: usize| footprints[..index].iter().map(|it| it.stays).sum::<u64>();
            (0..4).map(|index| before(index) + footprints[index].while_loading()).max().unwrap()
        };
        assert_eq!((0..400).map(peak_of_some_order).min(), Some(peak));
    }
}
