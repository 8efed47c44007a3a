//! Restricts listings to the resources that the client may list.

use api::query::ListQuery;
use model::NamePrefix;
use model::token::ResourceSet;

/// The part of a listing that one set of names covers.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum VisibleListing {
    /// The result of this query.
    Page(ListQuery),
    /// At most the resource with exactly this name.
    Exact(NamePrefix),
}

/// Intersects `page` with the union of `sets`. The parts do not overlap, and are in the order of their names.
#[must_use]
pub(crate) fn narrow(
    sets: impl Iterator<Item = ResourceSet>,
    page: &ListQuery,
    to_prefix: impl Fn(&str) -> NamePrefix,
) -> Vec<VisibleListing> {
    let mut sets: Vec<_> = sets.filter(|set| !set.is_empty()).collect();
    // In this order, a prefix is directly followed by the sets that it contains.
    let is_exact = |set: &ResourceSet| matches!(set, ResourceSet::Exact(_));
    sets.sort_by(|a, b| (a.text(), is_exact(a)).cmp(&(b.text(), is_exact(b))));
    sets.dedup_by(|later, earlier| later.is_within(earlier));
    sets.iter().filter_map(|set| narrow_to(set, page, &to_prefix)).collect()
}

fn narrow_to(set: &ResourceSet, page: &ListQuery, to_prefix: impl Fn(&str) -> NamePrefix) -> Option<VisibleListing> {
    let text = set.text();
    let start_after = page.start_after.as_str();
    let is_in_page = text.starts_with(page.prefix.as_str());
    match set {
        ResourceSet::Exact(_) => (is_in_page && text > start_after).then(|| VisibleListing::Exact(to_prefix(text))),
        ResourceSet::Prefix(_) if page.prefix.as_str().starts_with(text) => Some(VisibleListing::Page(page.clone())),
        ResourceSet::Prefix(_) => (is_in_page && (text > start_after || start_after.starts_with(text)))
            .then(|| VisibleListing::Page(ListQuery { prefix: to_prefix(text), ..page.clone() })),
    }
}

#[cfg(test)]
mod tests {
    use super::VisibleListing::{Exact, Page};
    use super::*;

    fn to_prefix(name: &str) -> NamePrefix {
        NamePrefix::of_stream(name).expect("valid")
    }

    #[test]
    fn a_page_is_narrowed_to_disjoint_sets_in_order() {
        let page = |prefix: &str, start_after: &str| ListQuery {
            prefix: to_prefix(prefix),
            start_after: to_prefix(start_after),
            limit: 5,
        };
        let exact = |name: &str| ResourceSet::Exact(name.into());
        let prefix = |name: &str| ResourceSet::Prefix(name.into());
        for (sets, query, expected) in [
            (vec![exact("")], page("", ""), vec![]),
            (vec![exact("ab")], page("a", "aa"), vec![Exact(to_prefix("ab"))]),
            (vec![exact("ab")], page("b", ""), vec![]),
            (vec![exact("ab")], page("", "ab"), vec![]),
            (vec![prefix("a")], page("ab", "abc"), vec![Page(page("ab", "abc"))]),
            (vec![prefix("ab")], page("a", "abx"), vec![Page(page("ab", "abx"))]),
            (vec![prefix("ab")], page("a", "x"), vec![]),
            (vec![prefix("ab")], page("b", ""), vec![]),
            (
                vec![prefix("c"), exact("b"), prefix("bb"), exact("a"), prefix("b"), exact("a")],
                page("", ""),
                vec![Exact(to_prefix("a")), Page(page("b", "")), Page(page("c", ""))],
            ),
        ] {
            assert_eq!(narrow(sets.iter().cloned(), &query, to_prefix), expected, "{sets:?}");
        }
    }
}
