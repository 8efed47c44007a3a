//! Detection of truncated bucket listings.
//!
//! Some S3 servers occasionally return a page that is marked as truncated but has no continuation token. The
//! `object_store` client ignores the mark and treats such a page as the last one. This HTTP middleware turns the page
//! into a retryable error, so that restore, garbage collection, journal recovery and the ownership check never act on
//! a partial listing.

use std::io;

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

/// Wraps a connector so that its clients reject truncated listings that cannot be continued.
#[derive(Debug)]
pub(crate) struct CompleteListings<C>(pub(crate) C);

impl<C: HttpConnector> HttpConnector for CompleteListings<C> {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(ListingCheck(self.0.connect(options)?)))
    }
}

#[derive(Debug)]
struct ListingCheck(HttpClient);

#[async_trait]
impl HttpService for ListingCheck {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "list-type=2"));
        let response = self.0.execute(request).await?;
        if !is_listing || !response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let page = body.bytes().await?;
        if is_incomplete(&String::from_utf8_lossy(&page)) {
            let error = io::Error::other("the bucket returned a truncated listing without a continuation token");
            return Err(HttpError::new(HttpErrorKind::Interrupted, error));
        }
        Ok(HttpResponse::from_parts(head, page.into()))
    }
}

/// Returns true if a `ListObjectsV2` response is truncated and has no continuation token.
fn is_incomplete(page: &str) -> bool {
    // Object keys are escaped, so they cannot contain a tag.
    let text_after = |tag| page.split_once(tag).and_then(|(_, rest)| rest.split('<').next()).unwrap_or("").trim();
    text_after("<IsTruncated>").eq_ignore_ascii_case("true") && text_after("<NextContinuationToken>").is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_page_needs_a_continuation_token() {
        let truncated = "<IsTruncated>true</IsTruncated>";
        assert!(!is_incomplete("<IsTruncated>false</IsTruncated>"));
        assert!(!is_incomplete(&format!("{truncated}<NextContinuationToken>a</NextContinuationToken>")));
        for token in ["", "<NextContinuationToken/>", "<NextContinuationToken></NextContinuationToken>"] {
            assert!(is_incomplete(&format!("{token}{truncated}")), "{token}");
        }
    }
}
