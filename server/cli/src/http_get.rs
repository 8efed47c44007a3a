//! Single GET requests to a host that is not a Millrace endpoint, or whose certificate cannot be verified.

use commands::http::Response;
use http_body_util::{BodyExt as _, Limited};
use peers::install_tls_provider;
use reqwest::{Body, Client, ClientBuilder, RequestBuilder, redirect};

/// Returns the builder of a client that connects directly, and follows no redirect.
///
/// The proxy variables of a server's environment are meant for its tier. The client uses HTTP/1.1, which every load
/// balancer passes.
pub(crate) fn client_builder() -> ClientBuilder {
    install_tls_provider();
    Client::builder().no_proxy().redirect(redirect::Policy::none()).http1_only()
}

/// Sends a request, and reads the response. The caller must limit the time.
///
/// # Errors
///
/// If the exchange fails, or if the body exceeds [`BODY_BYTES_MAX`].
pub(crate) async fn send(request: RequestBuilder) -> anyhow::Result<Response> {
    let response = request.send().await?;
    let status = response.status().as_u16();
    let body = Limited::new(Body::from(response), BODY_BYTES_MAX).collect().await.map_err(anyhow::Error::from_boxed)?;
    Ok(Response { status, body: body.to_bytes() })
}

const BODY_BYTES_MAX: usize = 1 << 20;
