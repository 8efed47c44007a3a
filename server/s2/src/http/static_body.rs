//! Response bodies that never change: the OpenAPI document and the files of the console.
//!
//! A helper thread builds each encoding on first use. All responses share its bytes, so an unread response costs almost
//! no memory.

use std::sync::OnceLock;

use api::{Compression, negotiate};
use bytes::Bytes;
use http::StatusCode;
use model::Holder;
use node::connection::timeouts::ClientConnection;
use node::memory::MemoryCategory;
use node::memory::chunk::CHUNK_OVERHEAD_BYTES;
use node::offload::{JobQueue, offload_if};

use crate::compression::with_compressor;
use crate::response::{self, HttpResponse};

/// A constant body and its compressed forms.
pub(super) struct StaticBody {
    content_type: &'static str,
    plain: Bytes,
    /// The compressed forms hold `None` if compression does not shrink the body.
    gzip: OnceLock<Option<Bytes>>,
    zstd: OnceLock<Option<Bytes>>,
}

impl StaticBody {
    /// Wraps an uncompressed body.
    pub(super) const fn new(content_type: &'static str, plain: Bytes) -> Self {
        Self { content_type, plain, gzip: OnceLock::new(), zstd: OnceLock::new() }
    }

    /// Returns a 200 response in an encoding that the client accepts.
    pub(super) async fn respond(
        &'static self,
        connection: &ClientConnection,
        accept_encoding: Option<&str>,
    ) -> HttpResponse {
        let preferred = negotiate::unary_compression(accept_encoding, self.plain.len());
        let (compression, body) =
            self.compressed(preferred).await.map_or((Compression::None, &self.plain), |body| (preferred, body));
        let mut response = response::full(StatusCode::OK, self.content_type, body.clone());
        let charge = connection.budget_client.force_charge(MemoryCategory::Responses, CHUNK_OVERHEAD_BYTES);
        response.body_mut().set_charge(charge);
        response::set_content_encoding(&mut response, compression);
        response
    }

    async fn compressed(&'static self, compression: Compression) -> Option<&'static Bytes> {
        let cached = match compression {
            Compression::None => return None,
            Compression::Gzip => &self.gzip,
            Compression::Zstd => &self.zstd,
        };
        let compress = move || with_compressor(compression, |it| it.compress(&[&self.plain])).map(Bytes::from);
        build_once(cached, compress).await.as_ref()
    }
}

/// Returns the value in `cell`. A helper thread builds it on first use.
pub(super) async fn build_once<T: Send + Sync>(
    cell: &'static OnceLock<T>,
    build: impl FnOnce() -> T + Send + 'static,
) -> &'static T {
    offload_if(cell.get().is_none(), JobQueue::Responses(Holder::ANONYMOUS), move || cell.get_or_init(build)).await
}
