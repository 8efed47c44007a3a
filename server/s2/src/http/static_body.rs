//! Response bodies that never change: the OpenAPI document and the files of the console.
//!
//! Each encoding is built on first use. All responses share its bytes, so an unread response costs almost no memory.

use std::sync::OnceLock;

use api::compression::Compressor;
use api::{Compression, negotiate};
use bytes::Bytes;
use http::StatusCode;
use node::connection::timeouts::ClientConnection;
use node::memory::MemoryCategory;
use node::memory::chunk::CHUNK_OVERHEAD_BYTES;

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
    pub(super) fn respond(&self, connection: &ClientConnection, accept_encoding: Option<&str>) -> HttpResponse {
        let preferred = negotiate::unary_compression(accept_encoding, self.plain.len());
        let (compression, body) =
            self.compressed(preferred).map_or((Compression::None, &self.plain), |body| (preferred, body));
        let mut response = response::full(StatusCode::OK, self.content_type, body.clone());
        let charge = connection.budget_client.force_charge(MemoryCategory::Responses, CHUNK_OVERHEAD_BYTES);
        response.body_mut().set_charge(charge);
        response::set_content_encoding(&mut response, compression);
        response
    }

    fn compressed(&self, compression: Compression) -> Option<&Bytes> {
        let cached = match compression {
            Compression::None => return None,
            Compression::Gzip => &self.gzip,
            Compression::Zstd => &self.zstd,
        };
        cached.get_or_init(|| Compressor::new(compression).compress(&[&self.plain]).map(Bytes::from)).as_ref()
    }
}
