//! Listings that request their pages by themselves.

use std::fmt;

use futures_util::future::BoxFuture;

use crate::error::{Error, Outcome, Result};
use crate::listing::Page;

/// The basins, streams or consumers under a prefix, ordered by name. Those that are being deleted are left out.
///
/// A listing is not a snapshot. It returns each item that exists throughout once, so you may delete items meanwhile.
///
/// ```no_run
/// # async fn example(basin: millrace_client::BasinClient) -> millrace_client::Result<()> {
/// let mut streams = basin.streams("users/ada/");
/// while let Some(stream) = streams.next().await? {
///     basin.delete_stream(&stream.name).await?;
/// }
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct Listing<T> {
    fetch: Fetch<T>,
    items: std::vec::IntoIter<T>,
    /// `None` after the last page.
    start_after: Option<String>,
}

/// Returns the page after a name.
type Fetch<T> = Box<dyn Fn(String) -> BoxFuture<'static, Result<FetchedPage<T>>> + Send + Sync>;

pub(crate) struct FetchedPage<T> {
    pub(crate) items: Vec<T>,
    /// The last name that the server has sent, if more follow.
    pub(crate) next_after: Option<String>,
}

impl<T> FetchedPage<T> {
    pub(crate) fn new(page: Page<T>, name: fn(&T) -> &str) -> Result<Self> {
        let next_after = page.items.last().filter(|_| page.has_more).map(|last| name(last).to_owned());
        if page.has_more && next_after.is_none() {
            return Err(Error::invalid_response("an empty page is not the last").with_outcome(Outcome::NoEffect));
        }
        Ok(Self { items: page.items, next_after })
    }
}

impl<T> Listing<T> {
    pub(crate) fn new<F>(fetch: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<FetchedPage<T>>> + Send + 'static,
    {
        let fetch: Fetch<T> = Box::new(move |start_after| Box::pin(fetch(start_after)));
        Self { fetch, items: Vec::new().into_iter(), start_after: Some(String::new()) }
    }

    /// Returns the next item, or `None` at the end. The future may be dropped without losing an item.
    ///
    /// # Errors
    ///
    /// Fails if the credentials do not permit the listing, or if the retry time passes. Another call then requests the
    /// same page again.
    pub async fn next(&mut self) -> Result<Option<T>> {
        loop {
            if let Some(item) = self.items.next() {
                return Ok(Some(item));
            }
            let Some(start_after) = self.start_after.clone() else { return Ok(None) };
            let page = (self.fetch)(start_after).await?;
            self.items = page.items.into_iter();
            self.start_after = page.next_after;
        }
    }
}

impl<T> fmt::Debug for Listing<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listing").field("start_after", &self.start_after).finish_non_exhaustive()
    }
}
