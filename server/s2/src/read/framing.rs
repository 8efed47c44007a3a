//! The framing and compression of the protobuf messages that read sessions and subscriptions send.

use api::Compression;
use api::grpc::frame;
use api::s2s::{self, Flags};
use bytes::Bytes;

use super::write_buf::WriteBuffer;
use crate::compression::with_compressor;

/// The framing of a session's messages, with the compression that its client accepts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Framing {
    S2s(Flags),
    Grpc(Compression),
}

impl Framing {
    /// Appends the message that consists of `prefix`, `runs` and `suffix`. It is compressed if that makes it smaller.
    /// Otherwise, large runs are not copied.
    pub(crate) fn put(self, buffer: &mut WriteBuffer, prefix: &[u8], runs: &[Bytes], suffix: &[u8]) {
        let parts = || [prefix].into_iter().chain(runs.iter().map(|run| &run[..])).chain([suffix]);
        let (Self::S2s(Flags { compression, .. }) | Self::Grpc(compression)) = self;
        if compression != Compression::None
            && let Some(payload) = with_compressor(compression, |it| it.compress(&parts().collect::<Vec<_>>()))
        {
            self.put_head(buffer, payload.len(), compression);
            return buffer.put(payload.into());
        }
        self.put_head(buffer, parts().map(<[u8]>::len).sum(), Compression::None);
        buffer.put_slice(prefix);
        for run in runs {
            buffer.put(run.clone());
        }
        buffer.put_slice(suffix);
    }

    fn put_head(self, buffer: &mut WriteBuffer, bytes: usize, compression: Compression) {
        match self {
            Self::S2s(flags) => buffer.put_slice(&s2s::frame_header(bytes, Flags { compression, ..flags })),
            Self::Grpc(_) if compression == Compression::None => buffer.put_slice(&frame::head(bytes)),
            Self::Grpc(_) => buffer.put_slice(&frame::compressed_head(bytes)),
        }
    }
}
