//! The subject of the checks: the settings, and the server that is running with them, if there is one.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use commands::size::ByteSize;
use engine::driver::{DeviceProbe, DirectoryUser, directory_user, probe_device};
use node::settings::{LoadedSettings, Settings, SettingsArgs};

use crate::{memory_limit, sizing};

/// The inputs that the checks share.
pub(crate) struct Subject {
    /// The settings, with the defaults for this machine.
    pub(crate) loaded: LoadedSettings,
    /// The user of the data directory, or `None` if the directory does not hold a server's data yet.
    pub(super) user: Option<DirectoryUser>,
    /// True if the settings include the flags of the running server.
    pub(super) has_server_flags: bool,
    /// A warning or an error if the settings do not fit in memory.
    pub(super) memory_fit: anyhow::Result<Option<String>>,
    /// True if `--workers` is set, instead of derived from the machine.
    pub(super) has_fixed_workers: bool,
    /// The time limit of each check.
    pub(super) timeout: Duration,
    device: OnceLock<std::io::Result<DeviceProbe>>,
}

impl Subject {
    pub(super) fn load(args: &SettingsArgs, timeout: Duration) -> anyhow::Result<Self> {
        let loaded = args.load()?;
        let user = directory_user(&loaded.settings.data).ok();
        // In a container, the settings are usually flags of the server, which the operator should not have to repeat.
        let server_args = if let Some(DirectoryUser::Process(process)) = user { args.of_server(process) } else { None };
        let has_server_flags = server_args.is_some();
        let loaded = server_args.map_or(Ok(loaded), |args| args.load())?;
        let has_fixed_workers = loaded.settings.workers > 0;
        let mut subject = Self {
            loaded,
            user,
            has_server_flags,
            has_fixed_workers,
            memory_fit: Ok(None),
            timeout,
            device: OnceLock::new(),
        };
        if subject.settings().memory_bytes_max.0 == 0 {
            subject.loaded.settings.memory_bytes_max = ByteSize(memory_limit::process_bytes(&subject.process()));
        }
        subject.memory_fit = sizing::fill_in_defaults(&mut subject.loaded);
        Ok(subject)
    }

    pub(crate) const fn settings(&self) -> &Settings {
        &self.loaded.settings
    }

    /// Returns whether the data directory holds a server's data.
    pub(crate) const fn has_data(&self) -> bool {
        self.user.is_some()
    }

    /// Returns the process ID of the running server, if it is visible.
    pub(crate) const fn server(&self) -> Option<u32> {
        if let Some(DirectoryUser::Process(process)) = self.user { Some(process) } else { None }
    }

    /// Returns whether a server is using the data directory, even in another container.
    pub(super) const fn is_running(&self) -> bool {
        matches!(self.user, Some(DirectoryUser::Process(_) | DirectoryUser::UnknownProcess))
    }

    /// Returns the directory in `/proc` of the process whose limits apply: the running server, or else this process.
    pub(super) fn process(&self) -> PathBuf {
        let server = self.server().map(|process| PathBuf::from(format!("/proc/{process}")));
        server.filter(|dir| dir.exists()).unwrap_or_else(|| "/proc/self".into())
    }

    /// Returns the data directory, or its nearest ancestor that exists.
    pub(super) fn existing_directory(&self) -> &Path {
        self.settings().data.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."))
    }

    /// Measures the disk on the first call.
    pub(super) fn device(&self) -> &std::io::Result<DeviceProbe> {
        self.device.get_or_init(|| probe_device(self.existing_directory()))
    }
}
