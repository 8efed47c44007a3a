//! Values as `--print-config` shows them, each with its source, in lines that make a settings file.

use std::fmt;
use std::path::PathBuf;

use super::{AuthChoice, DriverChoice, StorageClass, TierCompression};
use crate::access::root_setting::{RootToken, RootTokenFile};
use crate::admission::setting::NameLimits;
use crate::http::origin::Origins;
use crate::listen_address::{ListenAddress, PeerListen};
use crate::log::LogFormat;
use crate::peers::compression::PeerCompression;
use crate::size::ByteSize;

/// One line of `--print-config`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Shown {
    pub(super) name: &'static str,
    pub(super) value: String,
    pub(super) source: Source,
    /// Where the server itself decides.
    pub(super) in_force: Option<String>,
}

/// Where a value came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Flag(&'static str),
    Environment(&'static str),
    File,
    Default,
}

impl Source {
    /// Neither a flag nor a variable.
    pub(super) const fn is_file_or_default(self) -> bool {
        match self {
            Self::File | Self::Default => true,
            Self::Flag(_) | Self::Environment(_) => false,
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(flag) => write!(f, "flag {flag}"),
            Self::Environment(variable) => write!(f, "environment {variable}"),
            Self::File => f.write_str("file"),
            Self::Default => f.write_str("default"),
        }
    }
}

impl fmt::Display for Shown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, value, source, in_force } = self;
        let comment = if value == UNSET { "# " } else { "" };
        write!(f, "{comment}{name} = {value:<24} # {source}")?;
        match in_force {
            Some(value) => write!(f, "; in force: {value}"),
            None => Ok(()),
        }
    }
}

/// How a value is written in a settings file, so that the output of `--print-config` is one.
pub(super) trait ToStringShown {
    fn to_string_shown(&self) -> String;
}

macro_rules! shown_bare {
    ($($type:ty)+) => { $(impl ToStringShown for $type { fn to_string_shown(&self) -> String { self.to_string() } })+ };
}
macro_rules! shown_quoted {
    ($($type:ty => $text:expr;)+) => { $(impl ToStringShown for $type { fn to_string_shown(&self) -> String { let text: fn(&$type) -> String = $text; format!("{:?}", text(self)) } })+ };
}

shown_bare!(u8 u16 u64 usize bool);
shown_quoted! {
    String => |s| s.clone();
    ListenAddress => |a| a.to_string();
    ByteSize => |b| b.to_string();
    PathBuf => |p| p.display().to_string();
    NameLimits => |l| l.to_string();
    Origins => |o| o.to_string();
    DriverChoice => |d| format!("{d:?}").to_lowercase();
    StorageClass => |class| format!("{class:?}").to_lowercase();
    TierCompression => |c| format!("{c:?}").to_lowercase();
    LogFormat => |f| format!("{f:?}").to_lowercase();
    AuthChoice => |a| format!("{a:?}").to_lowercase();
    PeerCompression => |c| format!("{c:?}").to_lowercase();
}

/// Not as it is, and so not to be read back: the output may go anywhere.
impl ToStringShown for RootToken {
    fn to_string_shown(&self) -> String {
        if self.is_some() { "\"***\"".to_owned() } else { UNSET.to_owned() }
    }
}

impl ToStringShown for PeerListen {
    fn to_string_shown(&self) -> String {
        self.0.as_ref().map_or_else(|| UNSET.to_owned(), |address| format!("{:?}", address.to_string()))
    }
}

impl ToStringShown for RootTokenFile {
    fn to_string_shown(&self) -> String {
        self.get().map_or_else(|| UNSET.to_owned(), |file| format!("{:?}", file.display().to_string()))
    }
}

/// How a value is shown that is not the same as an empty one. Its line is a comment in a settings file.
pub(super) const UNSET: &str = "(none)";
