//! Finds a stream or topic in a backup, and reads the frames of a stream.

use std::fmt::Display;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use api::Code;
use bytes::Bytes;
use commands::http::HttpError;
use commands::output::{CommandError, EXIT_USAGE};
use engine::format::frame::FrameHeader;
use engine::shard::backup::{BackupGroup, GroupContents, RecordReader};
use engine::stream::state::Stream;
use model::kafka::TopicName;
use model::placement::Placement;
use model::{BasinInfo, BasinName, GroupId, Routes, Slot, StreamId, StreamName};
use registry::{RegistryView, Topic};

use super::CommonArgs;
use super::connection::identify;
use crate::backup::location::{BackupLocation, FoundBackup};

/// One basin of a backup.
pub(super) struct SourceBackup {
    found: FoundBackup,
    groups: Vec<BackupGroup>,
    routes: Routes,
    pub(super) basin: BasinInfo,
    registry: RegistryView,
}

/// The rows of one data group.
pub(super) struct SourceGroup<'a> {
    backup: &'a SourceBackup,
    group: &'a BackupGroup,
    contents: GroupContents,
}

/// A stream in a backup.
pub(super) struct SourceStream<'a> {
    group: &'a SourceGroup<'a>,
    pub(super) row: &'a Stream,
}

/// The frames of a stream, or of one part of its base.
pub(super) struct SourceFrames<'a> {
    found: &'a FoundBackup,
    reader: RecordReader,
}

impl SourceBackup {
    /// Opens the backup that `args` select, for a restore from `basin` into the server's basin `new_basin`.
    pub(super) async fn open(args: &CommonArgs, basin: &BasinName, new_basin: &BasinName) -> anyhow::Result<Self> {
        let location = BackupLocation::open(&args.from).map_err(|error| usage_error(format!("{error:#}")))?;
        let target = if args.backup.is_none() { identify(&args.connection, new_basin).await? } else { None };
        let found = location.find(args.backup.as_deref(), target).await?;
        let found = found.ok_or_else(|| usage_error(format!("there is no backup in {location}")))?;
        let groups = found.manifest.groups();
        let metadata = load(&found, &groups[0]).await?;
        let info = metadata.basins.into_iter().find(|info| info.name == *basin && info.deleted_at_ms.is_none());
        let basin = info.ok_or_else(|| absent(&found, &format!("basin `{basin}`")))?;
        let mut registry = RegistryView::default();
        metadata.keyed_rows.iter().for_each(|(key, value)| registry.apply(key, value.as_deref()));
        let placement = Placement { groups_count: found.manifest.data_groups_count(), shards_count: 1 };
        Ok(Self { found, groups, routes: Routes::for_single_node(placement), basin, registry })
    }

    pub(super) fn name(&self) -> &str {
        &self.found.name
    }

    /// Returns the text that identifies a stream or topic in this backup, even if the backup is moved or renamed.
    pub(super) fn identify(&self, kind: &str, name: &impl Display) -> String {
        let manifest = &self.found.manifest;
        format!("{} {} {kind} {}/{name}", manifest.source, manifest.interval(), self.basin.name)
    }

    pub(super) fn topic(&self, name: &TopicName) -> anyhow::Result<Arc<Topic>> {
        let topic = self.registry.topic(self.basin.id, name.as_str()).filter(|topic| topic.is_visible());
        topic.cloned().ok_or_else(|| absent(&self.found, &format!("topic `{name}` in basin `{}`", self.basin.name)))
    }

    pub(super) fn group_of(&self, stream: &StreamName) -> GroupId {
        self.routes.group(Slot::of(&self.basin.name, stream))
    }

    /// Reads the rows of the group that has this stream, if the backup has it.
    pub(super) async fn load_group_of(&self, stream: &StreamName) -> anyhow::Result<SourceGroup<'_>> {
        let group = &self.groups[self.group_of(stream).0 as usize];
        Ok(SourceGroup { backup: self, group, contents: load(&self.found, group).await? })
    }

    /// Adds advice to the error of a restore. `removal` is the command that deletes the new stream or topic.
    pub(super) fn explain(&self, error: anyhow::Error, what: &str, removal: &str) -> anyhow::Error {
        let hint = match error.downcast_ref::<HttpError>().and_then(HttpError::code) {
            Some(Code::ResourceAlreadyExists) => {
                "a restore never changes existing data: choose another name, or continue an interrupted restore with \
                 the --backup that it used"
                    .to_owned()
            }
            Some(Code::PermissionDenied | Code::Authn) => "use a token with `restore` on the new name".to_owned(),
            Some(Code::BasinNotFound) => "create the basin first, with `millrace basin create`".to_owned(),
            Some(_) | None => format!(
                "to continue, run the command again with `--backup {}`; to give up, run `{removal}`",
                self.name()
            ),
        };
        error.context(CommandError::new(format!("cannot restore {what} from backup {}", self.name())).hint(hint))
    }
}

impl SourceGroup<'_> {
    pub(super) fn stream(&self, name: &StreamName) -> anyhow::Result<SourceStream<'_>> {
        let SourceBackup { found, basin, .. } = self.backup;
        let row = self.contents.streams.iter().find(|row| row.basin == basin.id && row.name == *name);
        let row = row.ok_or_else(|| absent(found, &format!("stream `{name}` in basin `{}`", basin.name)))?;
        ensure!(!row.config.is_restoring, "in backup {}, stream `{name}` is an unfinished restore", found.name);
        Ok(SourceStream { group: self, row })
    }
}

impl SourceStream<'_> {
    pub(super) const fn basin(&self) -> &BasinInfo {
        &self.group.backup.basin
    }

    /// Returns the frames of the stream itself, or of the part of its base with this ID.
    pub(super) fn frames(&self, id: StreamId) -> SourceFrames<'_> {
        let SourceGroup { backup, group, contents } = self.group;
        SourceFrames { found: &backup.found, reader: contents.records_of(group, id) }
    }
}

impl SourceFrames<'_> {
    /// Returns the frames in the next chunk, or `None` once they are verified to be complete.
    pub(super) async fn next_chunk(&mut self) -> anyhow::Result<Option<Vec<(FrameHeader, Bytes)>>> {
        let Some(name) = self.reader.next_chunk() else { return Ok(self.reader.finish().map(|()| None)?) };
        Ok(Some(self.reader.decode(read(self.found, &name).await?)?))
    }
}

async fn load(found: &FoundBackup, group: &BackupGroup) -> anyhow::Result<GroupContents> {
    let mut objects = Vec::new();
    for name in group.state_objects() {
        objects.push(read(found, &name).await?);
    }
    Ok(GroupContents::decode(group, &objects)?)
}

async fn read(found: &FoundBackup, object: &str) -> anyhow::Result<Bytes> {
    found.read(object).await.with_context(|| format!("cannot read {object} from backup {}", found.name))
}

fn absent(found: &FoundBackup, what: &str) -> anyhow::Error {
    let error = CommandError::new(format!("backup {} has no {what}", found.name));
    error.hint("check the name, or select another backup with --backup; `millrace backup list` lists them").into()
}

fn usage_error(message: String) -> CommandError {
    CommandError::new(message).status(EXIT_USAGE)
}
