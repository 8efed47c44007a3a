//! Epochs, with which a stream rejects the appends of a former writer (docs/contributors/design/keys-and-epochs.md).

use std::fmt;
use std::num::NonZeroU64;

use crate::record::InvalidBatch;

/// The epoch of a writer: at least 1, and less than 2^53, so that a JSON number holds it exactly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(NonZeroU64);

impl Epoch {
    /// The highest value of an epoch.
    pub const VALUE_MAX: u64 = (1 << 53) - 1;

    /// Returns the epoch with this value, or `None` if the value is out of range.
    #[must_use]
    pub fn new(value: u64) -> Option<Self> {
        NonZeroU64::new(value).filter(|_| value <= Self::VALUE_MAX).map(Self)
    }

    /// Parses the field of a request, in which 0 stands for no epoch.
    ///
    /// # Errors
    ///
    /// Fails if the value exceeds [`Self::VALUE_MAX`].
    pub fn from_field(value: u64) -> Result<Option<Self>, InvalidBatch> {
        if value > Self::VALUE_MAX {
            return Err(InvalidBatch("`epoch` must be less than 2^53; use the `generation` of a lease".to_owned()));
        }
        Ok(Self::new(value))
    }

    /// Returns the value.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_is_no_epoch_and_a_value_beyond_53_bits_is_invalid() {
        let parse = |value| Epoch::from_field(value).map(|epoch| epoch.map(Epoch::get)).ok();
        assert_eq!(parse(0), Some(None));
        assert_eq!(parse(1), Some(Some(1)));
        assert_eq!(parse((1 << 53) - 1), Some(Some(Epoch::VALUE_MAX)));
        assert_eq!(parse(1 << 53), None);
    }
}
