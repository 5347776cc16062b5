//! Adds up the memory of compiled models.

/// The memory of a list itself, without what its elements point to.
pub(crate) fn bytes_of<T>(list: &Vec<T>) -> usize {
    list.capacity() * size_of::<T>()
}

/// The memory of a list, and the heap memory that `inner` reports for each element.
pub(crate) fn bytes_with<T>(list: &Vec<T>, inner: impl Fn(&T) -> usize) -> usize {
    bytes_of(list) + list.iter().map(inner).sum::<usize>()
}
