//! Node addresses as `millrace cluster` takes them (`[CODE@]ADDRESS:PORT`), and the status and join requests to them.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::str::FromStr;

use tokio::runtime::Builder;

use crate::peers::channel;
use crate::peers::handshake::{About, Hello, Welcome, hear, say};
use crate::peers::identity::{Fingerprint, JoinCode};
use crate::peers::membership::{Member, Membership};

/// A peer address from the command line, with the node's join code if one was given.
#[derive(Debug, Clone)]
pub(super) struct Seat {
    pub(super) code: Option<JoinCode>,
    pub(super) address: String,
}

impl FromStr for Seat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (code, address) = match text.split_once('@') {
            Some((code, address)) => (Some(code.parse()?), address),
            None => (None, text),
        };
        Ok(Self { code, address: address.to_owned() })
    }
}

impl Seat {
    /// Returns whether this is a loopback address.
    pub(super) fn is_local(&self) -> bool {
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// Returns the membership entry for the node at this address.
    pub(super) fn member(&self, about: &About) -> Member {
        Member { id: about.id, address: self.address.clone(), key: about.key, is_learner: false }
    }
}

/// The reason why a node's status could not be fetched. The messages are for the operator.
#[derive(Debug)]
pub(super) enum Unheard {
    /// No node responds at the address, or a different node does.
    Away(String),
    /// Certificate verification failed. The node may still vote and lead over connections that were opened earlier.
    Refused(String),
}

impl From<Unheard> for String {
    fn from((Unheard::Away(why) | Unheard::Refused(why)): Unheard) -> Self {
        why
    }
}

/// Sends a request to any node at `address`. Returns the response and the fingerprint of the node's key.
async fn ask(address: &str, hello: &Hello) -> io::Result<(Welcome, Fingerprint)> {
    let (mut stream, who) = channel::open(address, None).await?;
    say(&mut stream, hello).await?;
    Ok((hear(&mut stream).await?, who))
}

/// Fetches the status of the node at `address`.
///
/// # Errors
///
/// If no node responds there, or certificate verification fails.
pub(super) async fn who(address: &str) -> Result<About, Unheard> {
    let away = |why| Err(Unheard::Away(why));
    if address.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
        return away(format!("address `{address}` has no port. Use the node's --peer-listen address, for example {address}:7070"));
    }
    match ask(address, &Hello::Who).await {
        Ok((Welcome::Node(about), key)) if about.key == key => Ok(*about),
        Ok(_) => away(format!("the node at {address} sent an invalid status response")),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_none() => {
            Err(Unheard::Refused(error.to_string()))
        }
        Err(error) => away(format!(
            "cannot reach a node at {address}: {error}. Check that the node runs with --peer-listen, and that \
             this is its peer address rather than its client address"
        )),
    }
}

/// Fetches the status of a member, and verifies its ID and key.
///
/// # Errors
///
/// If the member is unreachable, or a different node responds at its address.
pub(super) async fn hear_from(member: &Member) -> Result<About, Unheard> {
    let about = who(&member.address).await?;
    if (about.id, about.key) == (member.id, member.key) {
        Ok(about)
    } else {
        Err(Unheard::Away(format!("the node at {} is not node {}", member.address, member.id)))
    }
}

/// Returns whether a member is running.
///
/// # Errors
///
/// A message for the operator, if a certificate error prevents the check.
pub(super) async fn is_up(member: &Member) -> Result<bool, String> {
    match hear_from(member).await {
        Ok(_) => Ok(true),
        Err(Unheard::Away(_)) => Ok(false),
        Err(Unheard::Refused(why)) => Err(format!("node {} may be running: {why}", member.id)),
    }
}

/// Checks that no other process runs as this node. Two processes with one identity would break Raft's guarantees.
///
/// # Errors
///
/// A message for the operator, if this node already responds at its member address.
pub(super) fn be_the_only(me: &Member, data: &Path) -> Result<(), String> {
    let runtime = Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())?;
    match runtime.block_on(is_up(me)) {
        Ok(true) => Err(format!(
            "node {} is already running at {}. {} is its data directory or a copy of it, and only one process \
             may ever run as this node. Stop the other process first",
            me.id,
            me.address,
            data.display()
        )),
        Err(why) => Err(why),
        Ok(false) => Ok(()),
    }
}

/// Returns whether connections to `member_address` can arrive at `listen_address`.
///
/// Host names and other networks get the benefit of the doubt, because their routing is unknown here.
pub(super) fn may_be_at(known: &str, listens: SocketAddr) -> bool {
    known.parse::<SocketAddr>().map_or(true, |known| {
        let is_same = known.ip() == listens.ip() || listens.ip().is_unspecified();
        known.port() == listens.port() && (is_same || !known.ip().is_loopback())
    })
}

/// Fetches the status of the node at an address, and checks that the join code belongs to that node.
///
/// # Errors
///
/// A message for the operator, if the node is unreachable or the code does not match its key.
pub(super) async fn found_at(Seat { code, address }: &Seat) -> Result<About, String> {
    let about = who(address).await?;
    if code.is_some_and(|code| !code.is_of(about.key)) {
        return Err(format!("the join code does not match the node at {address}. Check the code and the address; if both are \
         correct, the connection may be intercepted"));
    }
    Ok(about)
}

/// Admits a waiting node to a cluster. The join code is sent only to the node whose key it matches.
///
/// # Errors
///
/// A message for the operator, if the node rejects the request or is unreachable.
pub(super) async fn join(seat: &Seat, about: &About, membership: &Membership) -> Result<(), String> {
    let Seat { code, address } = seat;
    let joined = async {
        let mut stream = channel::open_to(address, about.key, None).await?;
        let code = code.map(|code| code.to_string());
        say(&mut stream, &Hello::Join { membership: membership.clone(), code }).await?;
        hear(&mut stream).await
    };
    match joined.await {
        Ok(Welcome::Joined) => Ok(()),
        Ok(Welcome::Refused { why }) => Err(format!("node {} at {address} rejected the join request: {why}", about.id)),
        Ok(Welcome::Node(_) | Welcome::Linked { .. } | Welcome::Forgotten { .. } | Welcome::Done) => {
            Err(format!("the node at {address} sent an unexpected response"))
        }
        Err(error) => Err(format!("no response from {address}: {error}. Run this command again")),
    }
}
