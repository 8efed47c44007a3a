//! Restricts listings to the resources in the scope of the client's token.

use api::query::ListQuery;
use model::NamePrefix;
use model::token::ResourceSet;

/// The part of a listing that a token may see.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum VisibleListing {
    /// No resources.
    Nothing,
    /// The result of this query.
    Page(ListQuery),
    /// At most the resource with exactly this name.
    Exact(NamePrefix),
}

/// Intersects `page` with `set`. A query narrowed to a prefix is still an ordinary query, so `has_more` needs no extra
/// lookup.
#[must_use]
pub(crate) fn narrow(
    set: Option<&ResourceSet>,
    page: ListQuery,
    to_prefix: impl Fn(&str) -> NamePrefix,
) -> VisibleListing {
    match set {
        None => VisibleListing::Nothing,
        Some(ResourceSet::Exact(name)) => {
            let is_in_page = name.starts_with(page.prefix.as_str()) && **name > *page.start_after.as_str();
            if name.is_empty() || !is_in_page {
                VisibleListing::Nothing
            } else {
                VisibleListing::Exact(to_prefix(name))
            }
        }
        Some(ResourceSet::Prefix(prefix)) if page.prefix.as_str().starts_with(&**prefix) => VisibleListing::Page(page),
        Some(ResourceSet::Prefix(prefix)) if prefix.starts_with(page.prefix.as_str()) => {
            VisibleListing::Page(ListQuery { prefix: to_prefix(prefix), ..page })
        }
        Some(ResourceSet::Prefix(_)) => VisibleListing::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_prefix(name: &str) -> NamePrefix {
        NamePrefix::of_stream(name).expect("valid")
    }

    #[test]
    fn a_page_is_narrowed_to_the_set() {
        let page = |prefix: &str, start_after: &str| ListQuery {
            prefix: to_prefix(prefix),
            start_after: to_prefix(start_after),
            limit: 5,
        };
        let exact = |name: &str| Some(ResourceSet::Exact(name.into()));
        let prefix = |name: &str| Some(ResourceSet::Prefix(name.into()));
        for (set, query, expected) in [
            (None, page("", ""), VisibleListing::Nothing),
            (exact(""), page("", ""), VisibleListing::Nothing),
            (exact("ab"), page("a", ""), VisibleListing::Exact(to_prefix("ab"))),
            (exact("ab"), page("b", ""), VisibleListing::Nothing),
            (exact("ab"), page("", "ab"), VisibleListing::Nothing),
            (exact("ab"), page("", "aa"), VisibleListing::Exact(to_prefix("ab"))),
            (prefix(""), page("a", "b"), VisibleListing::Page(page("a", "b"))),
            (prefix("a"), page("ab", "abc"), VisibleListing::Page(page("ab", "abc"))),
            (prefix("ab"), page("a", "x"), VisibleListing::Page(page("ab", "x"))),
            (prefix("ab"), page("b", ""), VisibleListing::Nothing),
        ] {
            assert_eq!(narrow(set.as_ref(), query, to_prefix), expected, "{set:?}");
        }
    }
}
