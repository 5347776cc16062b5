//! Divides work among the cores.

use std::num::NonZeroUsize;
use std::panic::resume_unwind;
use std::sync::LazyLock;
use std::thread;

use parking_lot::Mutex;

static CORES: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, NonZeroUsize::get));

/// Number of cores that this process may use.
pub fn count() -> usize {
    *CORES
}

/// Applies `work` to each item, on as many threads as there are cores. The results keep the order of the
/// items.
pub fn parallel_map<T: Send, R: Send>(items: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let threads = count().min(items.len());
    let items = Mutex::new(items.into_iter().enumerate());
    let work_on_some = || {
        let mut done = Vec::new();
        loop {
            let next = items.lock().next();
            let Some((index, item)) = next else { return done };
            done.push((index, work(item)));
        }
    };
    let mut done = thread::scope(|scope| {
        let others: Vec<_> = (1..threads).map(|_| scope.spawn(work_on_some)).collect();
        let mut done = work_on_some();
        for other in others {
            done.extend(other.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        done
    });
    done.sort_unstable_by_key(|(index, _)| *index);
    done.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_have_the_order_of_the_items() {
        let doubled = parallel_map((0..1_000).collect(), |number: u32| number * 2);
        assert_eq!(doubled, (0..1_000).map(|number| number * 2).collect::<Vec<_>>());
        assert!(parallel_map(Vec::<u32>::new(), |number| number).is_empty());
    }
}
