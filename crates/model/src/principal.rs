//! Principals: the names under which clients hold grants (docs/contributors/design/access.md).
//!
//! The principal of an access token is its ID. The principals of other credentials have reserved prefixes, so that
//! nobody can obtain their grants by choosing a token ID.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::limits::TOKEN_ID_BYTES_MAX;
use crate::name::InvalidName;

/// The prefix of a user of the OpenID Connect provider.
pub const OIDC: &str = "oidc:";
/// The prefix of a group of the OpenID Connect provider.
pub const OIDC_GROUP: &str = "oidc-group:";
/// The prefix of a client certificate.
pub const CERTIFICATE: &str = "cert:";
/// The prefix of a token that an application has signed.
pub const APPLICATION: &str = "app:";
/// The prefix that is added to a token ID that starts with a reserved prefix, including this one.
const TOKEN: &str = "token:";

/// Maximum length of a principal, in bytes.
pub const PRINCIPAL_BYTES_MAX: usize = 256;

/// The name of a client: 1 to 256 bytes of UTF-8 without NUL.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Principal(Arc<str>);

impl Principal {
    /// Returns the principal of an access token.
    #[must_use]
    pub fn of_token(id: &TokenId) -> Self {
        let is_reserved = [OIDC, OIDC_GROUP, CERTIFICATE, APPLICATION, TOKEN].iter().any(|it| id.0.starts_with(it));
        Self(if is_reserved { format!("{TOKEN}{id}").into() } else { Arc::clone(&id.0) })
    }

    /// Returns the name as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::borrow::Borrow<str> for Principal {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl TryFrom<&str> for Principal {
    type Error = InvalidName;

    fn try_from(name: &str) -> Result<Self, InvalidName> {
        let is_valid = (1..=PRINCIPAL_BYTES_MAX).contains(&name.len()) && !name.contains('\0');
        is_valid.then(|| Self(name.into())).ok_or(InvalidName("a principal must have 1 to 256 bytes, and no NUL"))
    }
}

impl std::str::FromStr for Principal {
    type Err = InvalidName;

    fn from_str(name: &str) -> Result<Self, InvalidName> {
        Self::try_from(name)
    }
}

impl Serialize for Principal {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Principal {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        String::deserialize(from)?.parse().map_err(serde::de::Error::custom)
    }
}

/// An access token ID: 1 to 96 bytes of UTF-8 without NUL, and neither `.` nor `..`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TokenId(Arc<str>);

impl TokenId {
    /// Returns the ID as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", &*self.0)
    }
}

impl std::borrow::Borrow<str> for TokenId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl TryFrom<&str> for TokenId {
    type Error = InvalidName;

    fn try_from(id: &str) -> Result<Self, InvalidName> {
        if id.is_empty() {
            return Err(InvalidName("access token ID must not be empty"));
        }
        if id.len() > TOKEN_ID_BYTES_MAX {
            return Err(InvalidName("access token ID must not exceed 96 bytes in length"));
        }
        if id == "." || id == ".." {
            return Err(InvalidName("access token ID must not be \".\" or \"..\""));
        }
        if id.bytes().any(|b| b == 0) {
            return Err(InvalidName("access token ID must not contain NUL bytes"));
        }
        Ok(Self(id.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_token_id_gives_the_principal_of_another_credential() {
        let principal = |id: &str| Principal::of_token(&TokenId::try_from(id).expect("valid")).to_string();
        assert_eq!(principal("team:alice"), "team:alice");
        for id in ["oidc:alice", "oidc-group:admins", "cert:web", "app:key/1", "token:oidc:alice"] {
            assert_eq!(principal(id), format!("token:{id}"));
        }
    }
}
