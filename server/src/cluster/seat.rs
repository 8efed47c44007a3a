//! Nodes as `millrace cluster` finds them: by their address, and the code that one shows while it waits.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::str::FromStr;

use tokio::runtime::Builder;

use crate::peers::channel;
use crate::peers::handshake::{About, Hello, Welcome, hear, say};
use crate::peers::identity::{Fingerprint, JoinCode};
use crate::peers::membership::{Member, Membership};

/// Where a node waits, as its operator writes it.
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
    /// Whether only this machine reaches it.
    pub(super) fn is_local(&self) -> bool {
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// Whoever was found here, as a cluster knows it.
    pub(super) fn member(&self, about: &About) -> Member {
        Member { id: about.id, address: self.address.clone(), key: about.key, is_learner: false }
    }
}

/// Why a node has not said who it is. The texts are for the operator.
#[derive(Debug)]
pub(super) enum Unheard {
    /// Nobody is there, or another one.
    Away(String),
    /// Certificates are in the way. It may well vote and lead, by links that were opened before.
    Refused(String),
}

impl From<Unheard> for String {
    fn from((Unheard::Away(why) | Unheard::Refused(why)): Unheard) -> Self {
        why
    }
}

/// Asks a node, whoever it is; gives back whose key is at the other end.
async fn ask(address: &str, hello: &Hello) -> io::Result<(Welcome, Fingerprint)> {
    let (mut stream, who) = channel::open(address, None).await?;
    say(&mut stream, hello).await?;
    Ok((hear(&mut stream).await?, who))
}

/// Who is at an address.
///
/// # Errors
/// When nobody says so.
pub(super) async fn who(address: &str) -> Result<About, Unheard> {
    let away = |why| Err(Unheard::Away(why));
    if address.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
        return away(format!("`{address}` has no port: say it as its --peer-listen does, like {address}:7070"));
    }
    match ask(address, &Hello::Who).await {
        Ok((Welcome::Node(about), key)) if about.key == key => Ok(*about),
        Ok(_) => away(format!("{address} does not say who it is")),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_none() => {
            Err(Unheard::Refused(error.to_string()))
        }
        Err(error) => away(format!(
            "no node answers at {address}: {error}. It has to run with --peer-listen, and this is not the address for clients"
        )),
    }
}

/// A node of a cluster, where the cluster knows it.
///
/// # Errors
/// When nobody answers there, or another.
pub(super) async fn hear_from(member: &Member) -> Result<About, Unheard> {
    let about = who(&member.address).await?;
    if (about.id, about.key) == (member.id, member.key) {
        Ok(about)
    } else {
        Err(Unheard::Away(format!("at {} is another node than {}", member.address, member.id)))
    }
}

/// Whether a node runs.
///
/// # Errors
/// When that cannot be found out. The text is for the operator.
pub(super) async fn is_up(member: &Member) -> Result<bool, String> {
    match hear_from(member).await {
        Ok(_) => Ok(true),
        Err(Unheard::Away(_)) => Ok(false),
        Err(Unheard::Refused(why)) => Err(format!("node {} may be running: {why}", member.id)),
    }
}

/// Refuses to be a second process of a node that runs: together they would break what it has promised to the others.
///
/// # Errors
/// When it answers where the others look for it. The text is for the operator.
pub(super) fn be_the_only(me: &Member, data: &Path) -> Result<(), String> {
    let runtime = Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())?;
    match runtime.block_on(is_up(me)) {
        Ok(true) => Err(format!(
            "node {} runs already, at {}. {} is its directory, or a copy of that: only one process may ever use either. Stop the other one first",
            me.id,
            me.address,
            data.display()
        )),
        Err(why) => Err(why),
        Ok(false) => Ok(()),
    }
}

/// Whether whoever looks for a node where the cluster knows it can come out where it listens. What a name, or another network, leads to nobody
/// knows here.
pub(super) fn may_be_at(known: &str, listens: SocketAddr) -> bool {
    known.parse::<SocketAddr>().map_or(true, |known| {
        let is_same = known.ip() == listens.ip() || listens.ip().is_unspecified();
        known.port() == listens.port() && (is_same || !known.ip().is_loopback())
    })
}

/// Who waits there, if it is the one with the code.
///
/// # Errors
/// When it is another, or nobody. The text is for the operator.
pub(super) async fn found_at(Seat { code, address }: &Seat) -> Result<About, String> {
    let about = who(address).await?;
    if code.is_some_and(|code| !code.is_of(about.key)) {
        return Err(format!("at {address} is another node than the one with this code, or somebody between"));
    }
    Ok(about)
}

/// Makes a node that waits one of a cluster. Its code is said to nobody but the node that has shown it.
///
/// # Errors
/// When it refuses, or is gone. The text is for the operator.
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
        Ok(Welcome::Refused { why }) => Err(format!("node {} at {address} refuses it: {why}", about.id)),
        Ok(Welcome::Node(_) | Welcome::Linked { .. } | Welcome::Forgotten { .. } | Welcome::Done) => {
            Err(format!("{address} is confused"))
        }
        Err(error) => Err(format!("{address} was not heard of again: {error}. Say the same once more")),
    }
}
