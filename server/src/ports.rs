//! The bound ports for clients and for monitoring. Each worker gets its own socket on every port.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use anyhow::anyhow;
use node::settings::Settings;
use node::settings::kafka_listeners::{BoundListener, DEFAULT_LISTENER};
use node::settings::listen_address::bind;
use node::settings::ports::{PortSettings, TlsSettings};
use node::tls::{Tls, TlsSet};

/// All ports other than the peer port.
pub(crate) struct Ports {
    /// The port for HTTP and gRPC.
    pub(crate) client: Port,
    pub(crate) monitoring: Option<Port>,
    /// Empty until [`Ports::bind_kafka`] is called.
    pub(crate) kafka: Vec<(Arc<BoundListener>, Port)>,
}

/// A bound address.
pub(crate) struct Port {
    pub(crate) address: SocketAddr,
    /// One socket for each worker that has not started yet.
    pub(crate) sockets: Vec<TcpListener>,
    pub(crate) tls: Option<TlsSettings>,
}

/// The sockets of one worker.
pub(crate) struct WorkerSockets {
    pub(crate) client: Socket,
    pub(crate) monitoring: Option<Socket>,
    pub(crate) kafka: Vec<(Arc<BoundListener>, Socket)>,
}

/// A listening socket, with the TLS configuration of its port.
pub(crate) struct Socket {
    pub(crate) listener: TcpListener,
    pub(crate) tls: Option<Tls>,
}

impl Ports {
    /// Binds the HTTP ports, and checks that the Kafka ports are free.
    ///
    /// Until the log is recovered, Kafka clients must be refused, so that they try another broker instead of waiting in
    /// the backlog.
    pub(crate) fn bind(settings: &Settings) -> anyhow::Result<Self> {
        let client = Port::bind(settings.client_port(), settings.workers)?;
        let monitoring = settings.monitoring_port().map(|port| Port::bind(port, settings.workers)).transpose()?;
        let mut ports = Self { client, monitoring, kafka: Vec::new() };
        ports.bind_kafka(settings)?;
        ports.kafka.clear();
        Ok(ports)
    }

    /// Binds the ports of the Kafka listeners.
    pub(crate) fn bind_kafka(&mut self, settings: &Settings) -> anyhow::Result<()> {
        for (listener, port) in settings.all_kafka_listeners().iter().zip(settings.kafka_ports()) {
            let port = Port::bind(port, settings.workers)?;
            self.kafka.push((Arc::new(listener.bound_to(port.address)), port));
        }
        Ok(())
    }

    /// Returns the sockets of the next worker.
    pub(crate) fn take_sockets(&mut self, tls: &TlsSet) -> WorkerSockets {
        let kafka = self.kafka.iter_mut().map(|(listener, port)| (Arc::clone(listener), port.take_socket(tls)));
        WorkerSockets {
            kafka: kafka.collect(),
            client: self.client.take_socket(tls),
            monitoring: self.monitoring.as_mut().map(|port| port.take_socket(tls)),
        }
    }

    /// Returns the banner's lines about the Kafka listeners and the monitoring port.
    pub(crate) fn banner_lines(&self, settings: &Settings) -> Vec<String> {
        let kafka = self.kafka.iter().map(|(listener, port)| {
            let BoundListener { name, advertised, .. } = &**listener;
            let title = if name == DEFAULT_LISTENER { "kafka".to_owned() } else { format!("kafka listener {name}") };
            let sasl = if settings.requires_tokens() && listener.has_sasl() { "SASL_" } else { "" };
            let transport = if port.tls.is_some() { "SSL" } else { "PLAINTEXT" };
            let address = port.address;
            let basin = &settings.kafka_basin.0;
            format!("{title}: {address} ({sasl}{transport}), advertised as {advertised}, default basin {basin}")
        });
        let monitoring = self.monitoring.iter().map(|port| format!("monitoring: {}://{}", port.scheme(), port.address));
        kafka.chain(monitoring).collect()
    }
}

impl Port {
    /// Returns the scheme of the URLs of an HTTP port.
    pub(crate) const fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    fn bind(port: PortSettings, workers_count: u16) -> anyhow::Result<Self> {
        let PortSettings { setting, address, tls, .. } = port;
        let (address, sockets) = bind(address, workers_count).map_err(|error| {
            let hint = if error.kind() == std::io::ErrorKind::AddrInUse {
                format!(". Stop the other process, or choose another address with --{setting}")
            } else {
                String::new()
            };
            anyhow!("cannot listen on {address}: {error}{hint}")
        })?;
        Ok(Self { address, sockets, tls })
    }

    fn take_socket(&mut self, loaded: &TlsSet) -> Socket {
        let listener = self.sockets.pop().expect("a socket was bound for each worker");
        Socket { listener, tls: self.tls.as_ref().map(|tls| loaded.get(tls).clone()) }
    }
}
