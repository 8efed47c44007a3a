//! Values as flags and variables have them. Whoever refuses one says what is allowed.

use std::ffi::OsStr;
use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;

use clap::ValueEnum;

use crate::access::root_setting::{RootToken, RootTokenFile};
use crate::admission::setting::NameLimits;
use crate::http::origin::Origins;
use crate::listen_address::{ListenAddress, PeerListen};
use crate::log::LogFormat;
use crate::peers::compression::PeerCompression;
use crate::settings::{AuthChoice, DriverChoice, StorageClass, TierCompression};
use crate::size::ByteSize;

/// A value that can be read from a flag or a variable.
pub(super) trait Written: Sized {
    /// Whether it must never be shown.
    const IS_SECRET: bool = false;

    /// Reads it.
    ///
    /// # Errors
    /// What it must be: goes on after "the setting is `x`".
    fn read(written: &OsStr) -> Result<Self, String>;

    /// The few that there are, for the help.
    fn choices() -> Vec<String> {
        Vec::new()
    }
}

impl Written for PathBuf {
    fn read(written: &OsStr) -> Result<Self, String> {
        Ok(written.into())
    }
}

impl Written for String {
    fn read(written: &OsStr) -> Result<Self, String> {
        Ok(text(written)?.to_owned())
    }
}

impl Written for bool {
    fn read(written: &OsStr) -> Result<Self, String> {
        let text = text(written)?.trim().to_ascii_lowercase();
        match text.as_str() {
            "true" | "yes" | "on" | "1" => Ok(true),
            "false" | "no" | "off" | "0" => Ok(false),
            _ => Err("it must be true, yes, on or 1, or else false, no, off or 0".to_owned()),
        }
    }
}

macro_rules! whole_numbers {
    ($($type:ty)+) => { $(impl Written for $type {
        fn read(written: &OsStr) -> Result<Self, String> {
            let text = text(written)?.trim();
            text.parse().map_err(|_| format!("it must be a whole number from 0 to {}", Self::MAX))
        }
    })+ };
}
whole_numbers!(u8 u16 u64 usize);

macro_rules! choices {
    ($($type:ty)+) => { $(impl Written for $type {
        fn read(written: &OsStr) -> Result<Self, String> {
            let text = text(written)?.trim();
            ValueEnum::from_str(text, true).map_err(|_| format!("it must be one of {}", Self::choices().join(", ")))
        }

        fn choices() -> Vec<String> {
            let names = Self::value_variants().iter().filter_map(ValueEnum::to_possible_value);
            names.map(|value| value.get_name().to_owned()).collect()
        }
    })+ };
}
choices!(DriverChoice StorageClass TierCompression AuthChoice LogFormat PeerCompression);

macro_rules! with_words_of_their_own {
    ($($type:ty)+) => { $(impl Written for $type {
        fn read(written: &OsStr) -> Result<Self, String> {
            parse(text(written)?)
        }
    })+ };
}
with_words_of_their_own!(ListenAddress PeerListen ByteSize NameLimits Origins RootTokenFile);

impl Written for RootToken {
    const IS_SECRET: bool = true;

    fn read(written: &OsStr) -> Result<Self, String> {
        parse(text(written)?)
    }
}

fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|why: T::Err| why.to_string())
}

fn text(written: &OsStr) -> Result<&str, String> {
    written.to_str().ok_or_else(|| "it must be text in UTF-8".to_owned())
}
