//! A multimap from name prefixes to values, which finds the prefixes of a name without visiting the others.

use std::collections::BTreeMap;
use std::ops::Bound;

use model::NamePrefix;

/// Values by prefix. Clients choose the prefixes, so a lookup must cost no more than the depth of their nesting.
#[derive(Debug)]
pub(crate) struct PrefixIndex<T>(BTreeMap<NamePrefix, Entry<T>>);

#[derive(Debug)]
struct Entry<T> {
    /// The length of the longest other key that is a prefix of this one.
    parent_bytes: Option<usize>,
    /// Never empty.
    values: Vec<T>,
}

impl<T> Default for PrefixIndex<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Copy + PartialEq> PrefixIndex<T> {
    pub(crate) fn insert(&mut self, prefix: NamePrefix, value: T) {
        if let Some(entry) = self.0.get_mut(&prefix) {
            entry.values.push(value);
            return;
        }
        let text = prefix.as_str();
        let parent_bytes = self.candidates(text).find(|(key, _)| text.starts_with(*key)).map(|(key, _)| key.len());
        self.replace_parent(text, parent_bytes, Some(text.len()));
        self.0.insert(prefix, Entry { parent_bytes, values: vec![value] });
    }

    pub(crate) fn remove(&mut self, prefix: &NamePrefix, value: T) {
        let Some(entry) = self.0.get_mut(prefix) else { return };
        entry.values.retain(|other| *other != value);
        if entry.values.is_empty() {
            let parent_bytes = entry.parent_bytes;
            self.0.remove(prefix);
            self.replace_parent(prefix.as_str(), Some(prefix.as_str().len()), parent_bytes);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[cfg(test)]
    fn values(&self) -> impl Iterator<Item = T> {
        self.0.values().flat_map(|entry| &entry.values).copied()
    }

    /// Returns the values of all prefixes of `name`, from the longest prefix to the shortest.
    pub(crate) fn matching<'a>(&'a self, name: &'a str) -> impl Iterator<Item = T> {
        let found = self.candidates(name).skip_while(move |(key, _)| !name.starts_with(*key));
        found.flat_map(|(_, entry)| &entry.values).copied()
    }

    /// Returns the highest number of values that match one name which starts with `prefix`.
    pub(crate) fn matches_max(&self, prefix: &str) -> usize {
        let own_count = self.matching(prefix).count();
        // The keys that enclose the current one, each with the number of values that match it.
        let mut enclosing: Vec<(&str, usize)> = Vec::new();
        let mut count_max = own_count;
        let later = self.0.range::<str, _>((Bound::Excluded(prefix), Bound::Unbounded));
        for (key, entry) in later.take_while(|(key, _)| key.as_str().starts_with(prefix)) {
            while enclosing.last().is_some_and(|(outer, _)| !key.as_str().starts_with(*outer)) {
                enclosing.pop();
            }
            let count = enclosing.last().map_or(own_count, |(_, count)| *count) + entry.values.len();
            enclosing.push((key.as_str(), count));
            count_max = count_max.max(count);
        }
        count_max
    }

    /// Returns the last key that is not after `name`, and then its parents. They include every prefix of `name`.
    fn candidates<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, &'a Entry<T>)> {
        let last = self.0.range::<str, _>((Bound::Unbounded, Bound::Included(name))).next_back();
        let chain = std::iter::successors(last, move |(key, entry)| {
            self.0.get_key_value::<str>(&key.as_str()[..entry.parent_bytes?])
        });
        chain.map(|(key, entry)| (key.as_str(), entry))
    }

    /// Changes the parent from `old` to `new` in the keys that extend `prefix`.
    fn replace_parent(&mut self, prefix: &str, old: Option<usize>, new: Option<usize>) {
        let later = self.0.range_mut::<str, _>((Bound::Excluded(prefix), Bound::Unbounded));
        for (_, entry) in later.take_while(|(key, _)| key.as_str().starts_with(prefix)) {
            if entry.parent_bytes == old {
                entry.parent_bytes = new;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFIXES: [&str; 11] = ["", "a", "a/", "a/1", "a/10", "a/2", "ab", "b", "é", "ê", "êa"];

    fn key(text: &str) -> NamePrefix {
        NamePrefix::of_stream(text).expect("valid")
    }

    fn check_matches(index: &PrefixIndex<&str>) {
        for name in ["a", "a/", "a/11", "a/100", "a/3", "aa", "ac", "c", "ë", "êb", "0"] {
            let mut expected: Vec<_> = index.values().filter(|prefix| name.starts_with(*prefix)).collect();
            expected.reverse();
            assert_eq!(index.matching(name).collect::<Vec<_>>(), expected, "{name}");
        }
    }

    #[test]
    fn exactly_the_prefixes_of_a_name_match_after_changes_in_any_order() {
        let mut index = PrefixIndex::default();
        for stride in 1..PREFIXES.len() {
            let order = || (0..PREFIXES.len()).map(move |at| PREFIXES[(3 + at * stride) % PREFIXES.len()]);
            for prefix in order() {
                index.insert(key(prefix), prefix);
                check_matches(&index);
            }
            assert_eq!(["", "a/2", "c"].map(|prefix| index.matches_max(prefix)), [5, 4, 1]);
            for prefix in order() {
                index.remove(&key(prefix), prefix);
                check_matches(&index);
            }
        }
    }

    #[test]
    fn a_lookup_does_not_visit_the_keys_that_nearly_match() {
        let mut index = PrefixIndex::default();
        for length in 0..256 {
            index.insert(key(&format!("{}0", "a".repeat(length))), length);
        }
        assert_eq!(index.candidates(&"a".repeat(300)).count(), 1);
        assert_eq!(index.matches_max(""), 1);
    }
}
