//! Filters the node identities in a peer's digest (its list of known nodes) before the gossip library, chitchat, sees
//! them. Does no I/O.
//!
//! chitchat has one identity for each start of a node, lists all of them in its digest, and panics when that nears 64
//! KiB. It learns identities only from digests, and a new node would pass the dead ones on. So an unknown identity is
//! admitted only if it proves to be alive, and only while this node's digest has space for it.
//!
//! chitchat's digest type is private, so this parses the wire format of chitchat 0.11: a header, the number of
//! entries, the entries, and the rest of the message.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use chitchat::{ChitchatId, Deserializable};

/// Leaves 9 kB of a packet for keys and values.
const DIGEST_BYTES_MAX: usize = 56_000;
const CANDIDATES_MAX: usize = 4_096;
/// After an identity has left this node's digest, its bytes still count towards `DIGEST_BYTES_MAX` for this long,
/// because a new heartbeat may bring it back.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);
/// The magic number, the version and the type of the message.
const HEADER_BYTES: usize = 4;
/// The type codes of chitchat's `Syn` and `SynAck` messages.
const TYPES_WITH_DIGEST: [u8; 2] = [0, 1];
/// Size limit of a digest entry. The longest id and address of a node need 73 bytes.
const ENTRY_BYTES_MAX: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Admission {
    /// The identities that are in this node's digest, or may be in its next one.
    known: HashMap<ChitchatId, Known>,
    /// The identities that peers have listed, and that are not admitted yet.
    candidates: HashMap<ChitchatId, Candidate>,
}

#[derive(Debug)]
struct Known {
    heartbeat: u64,
    /// Size of the identity's entry in a digest.
    bytes: usize,
    /// When the identity was last in this node's digest, or its heartbeat last rose.
    at: Instant,
}

#[derive(Debug)]
struct Candidate {
    heartbeat: u64,
    /// Whether the identity is known to be alive, and only waits for space in the digest.
    is_left_out: bool,
    /// When a peer last listed the identity.
    at: Instant,
}

struct Entry<'a> {
    id: ChitchatId,
    heartbeat: u64,
    bytes: &'a [u8],
}

impl Entry<'_> {
    fn known_at(&self, at: Instant) -> Known {
        Known { heartbeat: self.heartbeat, bytes: self.bytes.len(), at }
    }
}

impl Admission {
    /// Records the identities in a packet that this node sends, and forgets those that have been gone for a while.
    pub(super) fn sent(&mut self, packet: &[u8], now: Instant) {
        if !has_digest(packet) {
            return;
        }
        let Some((entries, _)) = digest(packet) else { return };
        for entry in entries {
            let known = entry.known_at(now);
            self.known.insert(entry.id, known);
        }
        self.known.retain(|_, known| now.duration_since(known.at) < REMEMBERED_FOR);
        self.candidates.retain(|_, candidate| now.duration_since(candidate.at) < REMEMBERED_FOR);
    }

    /// Returns a peer's packet with only the admitted identities; `None` if its digest cannot be read.
    pub(super) fn filter(&mut self, from: SocketAddr, packet: &[u8], now: Instant) -> Option<Vec<u8>> {
        if !has_digest(packet) {
            return Some(packet.to_vec());
        }
        let (entries, rest) = digest(packet)?;
        let ids_at_sender_address =
            entries.iter().map(|entry| &entry.id).filter(|id| id.gossip_advertise_addr == from);
        // Earlier starts of the sender may have the same address. The running one has the highest generation.
        let sender = ids_at_sender_address.max_by_key(|id| id.generation_id);
        let used_bytes: usize = self.known.values().map(|known| known.bytes).sum();
        let mut remaining = DIGEST_BYTES_MAX.saturating_sub(used_bytes);
        let mut admitted = Vec::new();
        for entry in &entries {
            let is_sender = Some(&entry.id) == sender;
            if self.admits(entry, is_sender, &mut remaining, now) {
                admitted.push(entry);
            }
        }
        self.drop_oldest_candidates();
        let mut filtered = packet.get(..HEADER_BYTES)?.to_vec();
        filtered.extend(u16::try_from(admitted.len()).ok()?.to_le_bytes());
        filtered.extend(admitted.iter().flat_map(|entry| entry.bytes).chain(rest));
        Some(filtered)
    }

    /// Number of running nodes for which the digest has no space.
    pub(super) fn left_out(&self) -> usize {
        self.candidates.values().filter(|candidate| candidate.is_left_out).count()
    }

    /// An unknown identity is alive if it sent the packet, or if its heartbeat has risen. `remaining` is the free
    /// space of the digest in bytes.
    fn admits(&mut self, entry: &Entry<'_>, is_sender: bool, remaining: &mut usize, now: Instant) -> bool {
        if let Some(known) = self.known.get_mut(&entry.id) {
            if entry.heartbeat > known.heartbeat {
                *known = entry.known_at(now);
            }
            return true;
        }
        let last_heartbeat = self.candidates.remove(&entry.id).map(|candidate| candidate.heartbeat);
        let is_alive = is_sender || last_heartbeat.is_some_and(|last| entry.heartbeat > last);
        if is_alive && entry.bytes.len() <= *remaining {
            *remaining -= entry.bytes.len();
            self.known.insert(entry.id.clone(), entry.known_at(now));
            return true;
        }
        let heartbeat = entry.heartbeat.max(last_heartbeat.unwrap_or_default());
        self.candidates.insert(entry.id.clone(), Candidate { heartbeat, is_left_out: is_alive, at: now });
        false
    }

    fn drop_oldest_candidates(&mut self) {
        if self.candidates.len() > CANDIDATES_MAX {
            let mut all = Vec::from_iter(self.candidates.drain());
            all.sort_unstable_by_key(|(_, candidate)| std::cmp::Reverse(candidate.at));
            self.candidates.extend(all.into_iter().take(CANDIDATES_MAX));
        }
    }
}

fn has_digest(packet: &[u8]) -> bool {
    packet.get(HEADER_BYTES - 1).is_some_and(|kind| TYPES_WITH_DIGEST.contains(kind))
}

/// Returns the entries of a packet's digest, and the bytes behind it.
fn digest(packet: &[u8]) -> Option<(Vec<Entry<'_>>, &[u8])> {
    let (count, mut rest) = packet.get(HEADER_BYTES..)?.split_first_chunk()?;
    let mut entries = Vec::new();
    for _ in 0..u16::from_le_bytes(*count) {
        let start = rest;
        let id = ChitchatId::deserialize(&mut rest).ok()?;
        let (heartbeat, versions) = rest.split_first_chunk()?;
        // Skips the two version counters that end an entry.
        rest = versions.get(2 * size_of::<u64>()..)?;
        let bytes = start.get(..start.len() - rest.len()).filter(|bytes| bytes.len() <= ENTRY_BYTES_MAX)?;
        entries.push(Entry { id, heartbeat: u64::from_le_bytes(*heartbeat), bytes });
    }
    Some((entries, rest))
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use chitchat::{ChitchatMessage, Serializable};
    use proptest::prelude::*;

    use super::*;

    /// A `Syn` with these identities and heartbeats, as chitchat writes it.
    pub(in crate::gossip) fn syn(
        cluster: &str,
        entries: impl IntoIterator<Item = (ChitchatId, u64)>,
    ) -> Vec<u8> {
        let entries = Vec::from_iter(entries);
        let mut packet = ChitchatMessage::BadCluster.serialize_to_vec();
        packet[HEADER_BYTES - 1] = 0;
        packet.extend(u16::try_from(entries.len()).unwrap().to_le_bytes());
        for (id, heartbeat) in entries {
            id.serialize(&mut packet);
            packet.extend([heartbeat, 0, 0].into_iter().flat_map(u64::to_le_bytes));
        }
        cluster.to_owned().serialize(&mut packet);
        ChitchatMessage::deserialize(&mut &packet[..]).unwrap().serialize_to_vec()
    }

    fn address(node: u16) -> SocketAddr {
        ([127, 0, 0, 1], node).into()
    }

    fn id(node: u16, generation: u64) -> ChitchatId {
        ChitchatId::new(node.to_string(), generation, address(node))
    }

    fn listed(packet: &[u8]) -> Vec<(ChitchatId, u64)> {
        digest(packet).unwrap().0.into_iter().map(|entry| (entry.id, entry.heartbeat)).collect()
    }

    #[test]
    fn a_chain_of_new_nodes_passes_on_the_running_ones_and_no_dead_one() {
        let now = Instant::now();
        let running = id(900, 1);
        let dead = id(901, 1);
        let earlier_start = id(1, 1);
        let mut has = vec![id(1, 2), running.clone(), dead, earlier_start];
        for node in 2..6 {
            let mut new = Admission::default();
            let mut learnt = Vec::new();
            for round in 1..4 {
                let beats = |it: &ChitchatId| *it == running || it.generation_id == 2;
                let packet = syn("c", has.iter().map(|it| (it.clone(), if beats(it) { round } else { 7 })));
                learnt = listed(&new.filter(address(node - 1), &packet, now).unwrap());
                assert_eq!(learnt.len(), if round == 1 { 1 } else { usize::from(node) });
            }
            has = Vec::from_iter(learnt.into_iter().map(|(it, _)| it).chain([id(node, 2)]));
            assert!(has.iter().all(|it| *it == running || it.generation_id == 2), "{has:?}");
        }
    }

    #[test]
    fn a_full_digest_admits_nobody_until_the_dead_have_left_it() {
        let mut admission = Admission::default();
        let mut now = Instant::now();
        let own = syn("c", [(id(1, 1), 1)]);
        admission.sent(&own, now);
        let mut admitted = Vec::new();
        for (first, heartbeat) in (1..8).flat_map(|thousand| [(thousand * 1_000, 1), (thousand * 1_000, 2)]) {
            // The oldest candidates are dropped, so each packet needs a time of its own.
            now += Duration::from_millis(1);
            let packet = syn("c", (first..first + 1_000).map(|node| (id(node, 1), heartbeat)));
            admitted.extend(listed(&admission.filter(address(2), &packet, now).unwrap()));
            // The admitted ones keep their space, although this digest lacks them.
            admission.sent(&own, now);
        }
        assert!((55_000..DIGEST_BYTES_MAX).contains(&syn("c", admitted).len()));
        assert_eq!(admission.left_out(), CANDIDATES_MAX);
        assert!((4_000..8_000).all(|node| admission.candidates.contains_key(&id(node, 1))));

        let late = syn("c", [(id(1, 1), 1), (id(9_000, 1), 1)]);
        assert_eq!(admission.filter(address(9_000), &late, now).unwrap(), own);
        admission.sent(&own, now + REMEMBERED_FOR);
        assert_eq!(admission.filter(address(9_000), &late, now + REMEMBERED_FOR).unwrap(), late);
        assert!(admission.candidates.is_empty());
    }

    proptest! {
        #[test]
        fn a_filtered_packet_is_what_chitchat_writes_for_the_known_identities(
            entries in prop::collection::btree_map(
                (any::<u64>(), any::<u64>(), any::<std::net::IpAddr>(), 1..u16::MAX),
                any::<(u64, bool)>(),
                0..40,
            ),
        ) {
            let entries = BTreeMap::from_iter(entries.into_iter().map(|((node, generation, ip, port), rest)| {
                (ChitchatId::new(node.to_string(), generation, SocketAddr::new(ip, port)), rest)
            }));
            let packet = |all: bool| {
                let listed = entries.iter().filter(|(_, (_, is_known))| all || *is_known);
                syn("cluster", listed.map(|(id, (heartbeat, _))| (id.clone(), *heartbeat)))
            };
            let mut admission = Admission::default();
            let now = Instant::now();
            admission.sent(&packet(false), now);
            prop_assert_eq!(admission.filter(address(0), &packet(true), now), Some(packet(false)));
        }
    }
}
