//! User names, the messages of PLAIN (RFC 4616) and OAUTHBEARER (RFC 7628), and the reasons to refuse a client.

use model::BasinName;
use model::kafka::ErrorCode;
use node::auth::jwt::error::JwtError;
use node::auth::network::NetworkDenial;

/// The reason that authentication failed. The text goes to the client and to the log, so it contains no credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum SaslError {
    #[error("the SASL mechanism is not supported on this listener; use one that the handshake response lists")]
    UnsupportedMechanism,
    #[error("the SASL request is out of sequence")]
    UnexpectedRequest,
    #[error("the SASL message is malformed")]
    Malformed,
    #[error("the access token is unknown, revoked or expired")]
    InvalidCredentials,
    /// One text covers all causes, because distinct texts would reveal which token IDs exist.
    #[error(
        "the token ID or the secret is wrong, or the access token is revoked or expired. SCRAM also fails for a token \
         that was issued without a Kafka listener: issue a new token, or use PLAIN"
    )]
    InvalidScramProof,
    #[error("access tokens with auto_prefix_streams cannot be used with the Kafka API")]
    AutoPrefix,
    #[error("the access token does not include basin `{0}`; select a basin with the user name TOKEN_ID@BASIN")]
    BasinOutOfScope(BasinName),
    #[error("basin `{0}` does not exist or is being deleted; create it, or omit @BASIN from the user name")]
    BasinMissing(BasinName),
    #[error("the text after @ in the user name must be a basin name: 8 to 48 lowercase letters, digits and hyphens")]
    InvalidBasin,
    #[error("re-authentication cannot change the SASL mechanism or the basin")]
    ChangedSession,
    #[error(transparent)]
    Network(NetworkDenial),
    #[error(transparent)]
    Jwt(JwtError),
}

/// A secret, and the basin that the client selects.
pub(super) struct Credentials<'a> {
    pub(super) secret: &'a str,
    pub(super) basin: Option<BasinName>,
    /// The user name, if it has an `@` but selects no basin. It is then a token's ID or a mistake.
    pub(super) ambiguous_user: Option<String>,
}

impl SaslError {
    pub(super) fn code(&self) -> ErrorCode {
        match self {
            Self::UnsupportedMechanism => ErrorCode::UnsupportedSaslMechanism,
            Self::UnexpectedRequest => ErrorCode::IllegalSaslState,
            Self::Malformed
            | Self::InvalidCredentials
            | Self::InvalidScramProof
            | Self::AutoPrefix
            | Self::BasinOutOfScope(_)
            | Self::BasinMissing(_)
            | Self::InvalidBasin
            | Self::Network(_)
            | Self::Jwt(_)
            | Self::ChangedSession => ErrorCode::SaslAuthenticationFailed,
        }
    }
}

impl<'a> Credentials<'a> {
    /// Parses a PLAIN message. The secret alone identifies the token, so the user name only selects the basin.
    pub(super) fn from_plain(message: &'a str) -> Result<Self, SaslError> {
        let [acting_as, user, secret] = message.split('\0').collect::<Vec<_>>()[..] else {
            return Err(SaslError::Malformed);
        };
        if secret.is_empty() || !(acting_as.is_empty() || acting_as == user) {
            return Err(SaslError::Malformed);
        }
        Ok(Self::new(secret, user, None))
    }

    /// Parses an OAUTHBEARER message. The extension `basin` (KIP-342), or else the authorization ID, selects the basin.
    pub(super) fn from_oauth_bearer(message: &'a str) -> Result<Self, SaslError> {
        let (acting_as, pairs) = split_gs2_header(message)?;
        let value = |key: &str| pairs.split('\x01').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='));
        let (scheme, secret) = value("auth").and_then(|auth| auth.split_once(' ')).ok_or(SaslError::Malformed)?;
        if !scheme.eq_ignore_ascii_case("bearer") {
            return Err(SaslError::Malformed);
        }
        let basin = value("basin").map(BasinName::try_from).transpose().map_err(|_| SaslError::Malformed)?;
        Ok(Self::new(secret.trim(), &acting_as, basin))
    }

    fn new(secret: &'a str, user: &str, basin: Option<BasinName>) -> Self {
        let basin = basin.or_else(|| split_user(user).1);
        let ambiguous_user = (basin.is_none() && user.contains('@')).then(|| user.to_owned());
        Self { secret, basin, ambiguous_user }
    }
}

/// Splits a user name into a token ID and a basin. An ID may contain `@`, so only a valid basin name is split off.
pub(super) fn split_user(user: &str) -> (&str, Option<BasinName>) {
    let split = user.rsplit_once('@').and_then(|(id, basin)| Some((id, Some(BasinName::try_from(basin).ok()?))));
    split.unwrap_or((user, None))
}

/// Returns the authorization ID in a GS2 header (RFC 5801), which may be empty, and the text after the header.
pub(super) fn split_gs2_header(message: &str) -> Result<(String, &str), SaslError> {
    // The other flag, `p`, demands channel binding, which Kafka's mechanisms do not have.
    let rest = message.strip_prefix("n,").or_else(|| message.strip_prefix("y,"));
    let (acting_as, rest) = rest.and_then(|rest| rest.split_once(',')).ok_or(SaslError::Malformed)?;
    let acting_as = if acting_as.is_empty() { "" } else { acting_as.strip_prefix("a=").ok_or(SaslError::Malformed)? };
    Ok((unescape_name(acting_as), rest))
}

/// Decodes the escape sequences for `,` and `=` in a name.
pub(super) fn unescape_name(name: &str) -> String {
    name.replace("=2C", ",").replace("=3D", "=")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn show(parsed: Result<Credentials<'_>, SaslError>) -> Option<String> {
        parsed.ok().map(|Credentials { secret, basin, .. }| {
            format!("{secret} in {}", basin.as_ref().map_or("default", BasinName::as_str))
        })
    }

    #[test]
    fn only_a_valid_basin_name_is_split_off_the_user_name() {
        for (user, id, basin) in [
            ("app", "app", None),
            ("app@my-basin", "app", Some("my-basin")),
            ("ada@example.org", "ada@example.org", None),
            ("ada@example.org@my-basin", "ada@example.org", Some("my-basin")),
        ] {
            let split = split_user(user);
            assert_eq!((split.0, split.1.as_ref().map(BasinName::as_str)), (id, basin));
        }
    }

    #[test]
    fn plain_needs_three_fields_and_forbids_impersonation() {
        for (message, expected) in [
            ("\0app\0s", Some("s in default")),
            ("a@my-basin\0a@my-basin\0s", Some("s in my-basin")),
            ("root\0app\0s", None),
            ("\0app\0", None),
            ("\0app\0s\0", None),
            ("", None),
        ] {
            assert_eq!(show(Credentials::from_plain(message)).as_deref(), expected, "{message:?}");
        }
    }

    #[test]
    fn oauth_bearer_selects_the_basin_by_extension_or_authorization_id() {
        for (message, expected) in [
            ("n,,\x01auth=Bearer s\x01\x01", Some("s in default")),
            ("n,a=x@my-basin,\x01auth=bearer s\x01\x01", Some("s in my-basin")),
            ("n,,\x01auth=Bearer s\x01other=1\x01basin=my-basin\x01\x01", Some("s in my-basin")),
            ("n,,\x01auth=Bearer s\x01basin=x\x01\x01", None),
            ("n,,\x01auth=Basic s\x01\x01", None),
            ("p=tls-unique,,\x01auth=Bearer s\x01\x01", None),
        ] {
            assert_eq!(show(Credentials::from_oauth_bearer(message)).as_deref(), expected, "{message:?}");
        }
    }
}
