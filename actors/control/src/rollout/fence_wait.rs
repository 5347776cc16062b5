//! Tells what the next step of a rollout waits for behind the fence of its route. Pure.

use starling_domain::Route;

/// Returns the conditions in words; empty if every node uses the present weights.
pub fn pending_conditions(route: Option<&Route>) -> Vec<String> {
    let Some((route, fence)) = route.and_then(|route| Some((route, route.fence.as_ref()?))) else {
        return Vec::new();
    };
    if route.is_settled() {
        return Vec::new();
    }
    if fence.waits_for.is_empty() {
        return vec!["every node to go by the weights of this stage".to_owned()];
    }
    fence.waits_for.iter().map(|awaited| format!("node {}: {}", awaited.node, awaited.why)).collect()
}
