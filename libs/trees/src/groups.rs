//! Many short lists in one allocation.

use crate::heap::bytes_of;

#[derive(Debug)]
pub(crate) struct Groups<T> {
    /// The offset of each group in `items`, followed by the end of the last group.
    starts: Vec<usize>,
    items: Vec<T>,
}

impl<T> Groups<T> {
    pub(crate) fn new() -> Self {
        Self { starts: vec![0], items: Vec::new() }
    }

    /// Groups the items by their key, which is the group's index. The items of a group keep their order.
    pub(crate) fn by_key(mut keyed: Vec<(u32, T)>) -> Self {
        keyed.sort_by_key(|(key, _)| *key);
        let mut starts = Vec::new();
        for (at, (key, _)) in keyed.iter().enumerate() {
            starts.resize(*key as usize + 1, at);
        }
        starts.push(keyed.len());
        Self { starts, items: keyed.into_iter().map(|(_, item)| item).collect() }
    }

    pub(crate) fn push(&mut self, group: impl IntoIterator<Item = T>) {
        self.items.extend(group);
        self.starts.push(self.items.len());
    }

    pub(crate) fn len(&self) -> usize {
        self.starts.len() - 1
    }

    /// A group after the last one is empty.
    pub(crate) fn get(&self, group: usize) -> &[T] {
        match self.starts.get(group..group + 2) {
            Some([start, end]) => &self.items[*start..*end],
            _ => &[],
        }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        bytes_of(&self.starts) + bytes_of(&self.items)
    }
}
