//! The node's directory of committed Kafka topics and brokers, grants, the feature level and the cluster map. Workers
//! read it without a request to a shard.
//!
//! Guarantee: a change is visible here before any reply that the shard sends after the change.

use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use model::placement::Placement;
use model::{FeatureLevel, NodeLevel, Routes};
use registry::{GrantsView, RegistryView};
use replication::control::ClusterMap;

use super::leaders::Leaders;
use super::listeners::Listeners;
use crate::event::{RowChange, apply_map_rows};
use crate::shard::NodeMembership;

/// The decoded keyed rows of the metadata group.
pub struct ClusterDirectory {
    view: RwLock<RegistryView>,
    /// It has its own lock, because handlers check permissions while they hold `view`.
    grants: RwLock<GrantsView>,
    map: Mutex<ClusterMap>,
    merges_count: AtomicU64,
    view_generation: AtomicU64,
    grants_version: AtomicU64,
    map_generation: AtomicU64,
    /// The two fields of [`Self::stored_level`]. Every shard reads the first before each burst.
    active_level: AtomicU32,
    required_level: AtomicU32,
    /// See [`Self::feature_level`]. Peer connections read it before each message.
    known_level: AtomicU32,
    leaders: Arc<Leaders>,
    listeners: Listeners,
}

impl ClusterDirectory {
    /// Returns a directory that has only `map`, and that passes every later map to `leaders`.
    pub(super) fn new(map: ClusterMap, leaders: Arc<Leaders>) -> Self {
        leaders.set_map(&map);
        let (view, merges_count, view_generation, grants_version, map_generation, listeners) = Default::default();
        let map = Mutex::new(map);
        Self {
            view,
            grants: RwLock::default(),
            map,
            merges_count,
            view_generation,
            grants_version,
            map_generation,
            active_level: AtomicU32::new(FeatureLevel::BASE.0),
            required_level: AtomicU32::new(FeatureLevel::BASE.0),
            known_level: AtomicU32::new(FeatureLevel::BASE.0),
            leaders,
            listeners,
        }
    }

    /// Returns the current view. The guard blocks the shard, so it must never be held across an await.
    pub fn view(&self) -> RwLockReadGuard<'_, RegistryView> {
        self.view.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current cluster map, which shares its data with the directory. On a single server it is empty.
    #[must_use]
    pub fn map(&self) -> ClusterMap {
        self.map.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the levels that are durable in this node's data directory.
    #[must_use]
    pub fn stored_level(&self) -> NodeLevel {
        let active = FeatureLevel(self.active_level.load(Ordering::Acquire));
        NodeLevel { active, required: FeatureLevel(self.required_level.load(Ordering::Acquire)) }
    }

    /// Returns the level that the deployment is known to use. This node may not have stored it yet.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        FeatureLevel(self.known_level.load(Ordering::Acquire))
    }

    /// Raises [`Self::feature_level`] to a level that a peer or the tier has. A worker then stores it.
    pub fn learn_level(&self, level: FeatureLevel) {
        if self.known_level.fetch_max(level.0, Ordering::Release) < level.0 {
            self.listeners.notify();
        }
    }

    /// Returns the level that every peer of this node must support.
    #[must_use]
    pub fn required_level(&self) -> FeatureLevel {
        self.stored_level().required.max(self.feature_level())
    }

    /// Raises the result of [`Self::stored_level`].
    pub(super) fn publish_level(&self, level: NodeLevel) {
        self.known_level.fetch_max(level.active.0, Ordering::Release);
        self.required_level.fetch_max(level.required.0, Ordering::Release);
        self.active_level.fetch_max(level.active.0, Ordering::Release);
        self.listeners.notify();
    }

    /// Returns a counter that increases with each change of the view, before the change can be read.
    #[must_use]
    pub fn view_generation(&self) -> u64 {
        self.view_generation.load(Ordering::Acquire)
    }

    /// Returns the stored grants. The guard blocks the shard, so it must not be held across an await or a permission
    /// check.
    pub fn grants(&self) -> RwLockReadGuard<'_, GrantsView> {
        self.grants.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the version of [`Self::grants`] without taking a lock.
    #[must_use]
    pub fn grants_version(&self) -> u64 {
        self.grants_version.load(Ordering::Acquire)
    }

    /// Returns a counter that increases with each change of the map, before the change can be read.
    #[must_use]
    pub fn map_generation(&self) -> u64 {
        self.map_generation.load(Ordering::Acquire)
    }

    /// Takes the rows of a peer's map that are newer than this node's.
    pub fn merge_map(&self, other: &ClusterMap) {
        self.merges_count.fetch_add(1, Ordering::SeqCst);
        if self.update_map(|map| map.merge(other)) {
            self.listeners.notify();
        }
    }

    /// Returns the number of calls of [`Self::merge_map`] that have started. While it stays the same, the map changes
    /// only in the order of the log.
    #[must_use]
    pub fn merges_count(&self) -> u64 {
        self.merges_count.load(Ordering::SeqCst)
    }

    /// Registers a listener that is called after each change. It runs on the thread that made the change, so it must
    /// only wake other tasks.
    pub fn subscribe(&self, listener: impl Fn() + Send + 'static) {
        self.listeners.add(listener);
    }

    /// Applies committed changes, atomically for the view and for the map.
    pub(super) fn apply(&self, changes: &[RowChange]) {
        let mut view = self.view.write().unwrap_or_else(PoisonError::into_inner);
        self.view_generation.fetch_add(1, Ordering::Release);
        changes.iter().for_each(|(key, value)| view.apply(key, value.as_deref()));
        self.known_level.fetch_max(view.feature_level(), Ordering::Release);
        drop(view);
        let mut grants = self.grants.write().unwrap_or_else(PoisonError::into_inner);
        changes.iter().for_each(|(key, value)| grants.apply(key, value.as_deref()));
        self.grants_version.store(grants.version(), Ordering::Release);
        drop(grants);
        self.update_map(|map| {
            // A single server ignores the rows that it wrote as a cluster of one, which name it by another ID.
            if !map.initial_members().is_empty()
                && let Err(error) = apply_map_rows(map, changes)
            {
                tracing::warn!(%error, "ignoring a row of the cluster map");
            }
        });
        self.listeners.notify();
    }

    /// Returns whether `update` has changed the map.
    fn update_map(&self, update: impl FnOnce(&mut ClusterMap)) -> bool {
        let mut map = self.map.lock().unwrap_or_else(PoisonError::into_inner);
        let digest = map.digest();
        update(&mut map);
        let has_changed = map.digest() != digest;
        if has_changed {
            self.map_generation.fetch_add(1, Ordering::Release);
            // The lock is still held, so that the leaders receive the maps in order.
            self.leaders.set_map(&map);
        }
        has_changed
    }
}

impl Default for ClusterDirectory {
    /// Returns the directory of a single server without any rows.
    fn default() -> Self {
        let routes = Routes::for_single_node(Placement { groups_count: 1, shards_count: 1 });
        Self::new(ClusterMap::default(), Arc::new(Leaders::new(NodeMembership::standalone().store, &routes)))
    }
}

impl fmt::Debug for ClusterDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterDirectory").finish_non_exhaustive()
    }
}
