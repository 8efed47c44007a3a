//! The server's side of a SCRAM exchange (RFC 5802 and RFC 7677).
//!
//! An unknown user gets the same challenge and the same refusal as a known user with a wrong password.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use model::BasinName;
use model::token::ScramVerifier;
use node::auth::scram::{self, ITERATIONS, ScramHash};
use node::auth::{Access, Authenticator};
use ring::rand::{SystemRandom, generate};

use super::credentials::{SaslError, split_gs2_header, split_user, unescape_name};

/// The client's first message.
pub(super) struct ClientFirst<'a> {
    gs2_header: &'a str,
    /// The message without `gs2_header`.
    bare: &'a str,
    user: String,
    nonce: &'a str,
}

/// An exchange that waits for the client's final message.
pub(super) struct ScramExchange {
    hash: ScramHash,
    /// The permissions that a valid proof grants. `None` if no proof can be valid.
    access: Option<Access>,
    verifier: ScramVerifier,
    basin: Option<BasinName>,
    /// The `c` attribute that the final message must have.
    channel_binding: String,
    nonce: String,
    /// Both first messages, which the proof signs.
    transcript: String,
}

impl<'a> ClientFirst<'a> {
    pub(super) fn parse(message: &'a str) -> Result<Self, SaslError> {
        let (acting_as, bare) = split_gs2_header(message)?;
        let mut attributes = bare.split(',');
        let mut next = |prefix: &str| attributes.next().and_then(|pair| pair.strip_prefix(prefix));
        let (user, nonce) = next("n=").zip(next("r=")).ok_or(SaslError::Malformed)?;
        let user = unescape_name(user);
        if message.len() > FIRST_BYTES_MAX || nonce.is_empty() || !(acting_as.is_empty() || acting_as == user) {
            return Err(SaslError::Malformed);
        }
        Ok(Self { gs2_header: &message[..message.len() - bare.len()], bare, user, nonce })
    }
}

impl ScramExchange {
    /// Looks up the user, and returns the exchange with the server's first message.
    pub(super) async fn start(
        hash: ScramHash,
        first: ClientFirst<'_>,
        authenticator: &Authenticator,
    ) -> (Self, String) {
        let (id, basin) = split_user(&first.user);
        let (salted_id, access, verifier) = match authenticator.find_by_id(id) {
            Some(access) => {
                let verifier = access.token().and_then(|token| token.scram.as_deref().cloned());
                (id, Some(access), verifier)
            }
            None if authenticator.is_required() => (id, None, None),
            None => ("", Some(Access::Open), tokio::task::spawn_blocking(|| OPEN_VERIFIER.clone()).await.ok()),
        };
        let random: [u8; 24] = generate(&SystemRandom::new()).expect("the system provides random bytes").expose();
        let nonce = format!("{}{}", first.nonce, STANDARD.encode(random));
        let server_first = format!("r={nonce},s={},i={ITERATIONS}", STANDARD.encode(scram::salt(salted_id)));
        let exchange = Self {
            hash,
            access: access.filter(|_| verifier.is_some()),
            verifier: verifier.unwrap_or(ScramVerifier { sha256: [0; 64], sha512: [0; 128] }),
            basin,
            channel_binding: STANDARD.encode(first.gs2_header),
            nonce,
            transcript: format!("{},{server_first}", first.bare),
        };
        (exchange, server_first)
    }

    /// Verifies the client's final message. Returns the permissions, the selected basin and the server's final message.
    pub(super) fn finish(self, message: &str) -> Result<(Access, Option<BasinName>, String), SaslError> {
        let (without_proof, proof) = message.rsplit_once(",p=").ok_or(SaslError::Malformed)?;
        let proof = STANDARD.decode(proof).map_err(|_| SaslError::Malformed)?;
        let mut attributes = without_proof.split(',');
        let mut next = |prefix: &str| attributes.next().and_then(|pair| pair.strip_prefix(prefix));
        let (channel_binding, nonce) = next("c=").zip(next("r=")).ok_or(SaslError::Malformed)?;
        // librdkafka before 2.6.1 prepends its own nonce again, which Apache Kafka accepts too.
        if channel_binding != self.channel_binding || !nonce.ends_with(&self.nonce) {
            return Err(SaslError::Malformed);
        }
        let signed = format!("{},{without_proof}", self.transcript);
        let signature = self.hash.verify(&self.verifier, signed.as_bytes(), &proof);
        let access = self.access.filter(|access| !access.is_revoked_or_expired());
        let (signature, access) = signature.zip(access).ok_or(SaslError::InvalidScramProof)?;
        Ok((access, self.basin, format!("v={}", STANDARD.encode(signature))))
    }
}

/// Maximum size of the first message, several copies of which are kept until the exchange ends.
const FIRST_BYTES_MAX: usize = 1024;

/// The verifier for unknown users of a server that does not require tokens. SCRAM also authenticates the server, which
/// therefore cannot accept an arbitrary password.
static OPEN_VERIFIER: LazyLock<ScramVerifier> = LazyLock::new(|| scram::derive("", b"any"));
