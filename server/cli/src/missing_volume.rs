//! Detection of a data volume that is not mounted.
//!
//! An empty mount point looks like a first start. A server that started there would report that no stream exists, and
//! would issue sequence numbers a second time. Only evidence from outside the volume distinguishes the two cases.

use anyhow::bail;
use commands::mount::Mount;
use node::settings::Settings;

/// Checks that the data directory holds a server's data, or that nothing indicates that it should.
///
/// # Errors
///
/// A message for the operator, if a new data directory must not be created.
pub fn check(settings: &Settings) -> anyhow::Result<()> {
    // Opening the directory reports any error.
    if settings.data.join("millrace.toml").try_exists().unwrap_or(true) {
        return Ok(());
    }
    let data = settings.data.display();
    if let Some(point) = Mount::missing(&settings.data) {
        bail!(
            "refusing to create the data directory {data}: /etc/fstab lists {}, but it is not mounted. Mount the \
             volume, or remove its entry from /etc/fstab",
            point.display()
        );
    }
    if settings.require_existing_data {
        bail!(
            "the data directory {data} holds no data, and require-existing-data is set. Mount the volume or correct \
             --data. To start a new, empty node, turn the setting off for one start"
        );
    }
    Ok(())
}
