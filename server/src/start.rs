//! What is made before anybody is let in: a root token, and what the init file names. The first front does it, with the shards
//! behind it; the others wait.

pub(crate) mod init;
pub(crate) mod listener;
pub(crate) mod ready;
pub(crate) mod root;
pub(crate) mod root_out;
