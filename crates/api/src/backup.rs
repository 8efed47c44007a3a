//! The endpoint through which `millrace backup` copies a Raft group. The engine defines its messages.

/// The path of the endpoint.
pub const BACKUP_PATH: &str = "/v1/backup";
/// The content type of its requests and responses.
pub const CONTENT_TYPE: &str = "application/octet-stream";
