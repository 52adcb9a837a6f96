//! Compares TCP with RDMA, by reading zeros from each node over one encrypted connection.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use kos_rpc::{Identity, ShardClient, TransportSetting};
use kos_types::{NodeId, Result};
use serde::Serialize;

use super::plan::MIB;
use super::tcp::PAGE;

#[derive(Debug, Serialize)]
pub(super) struct TransportSpeed {
    pub(super) node: u16,
    pub(super) transport: String,
    pub(super) bytes_per_second: f64,
    pub(super) round_trips_per_second: f64,
}

/// Measures the nodes that have RDMA enabled, with the credentials in one of this machine's data directories. All
/// nodes together get `time` for each measurement. Failures become notes.
pub(super) fn compare(
    nodes: &[(NodeId, SocketAddr)],
    dirs: &[PathBuf],
    time: Duration,
    notes: &mut Vec<String>,
) -> Vec<TransportSpeed> {
    let mut speeds = Vec::new();
    if nodes.is_empty() {
        return speeds;
    }
    let Some((rdma, identity)) = dirs.iter().flat_map(|dir| dir.ancestors()).find_map(|dir| {
        Some((
            TransportSetting::read(dir).ok().filter(|setting| *setting != TransportSetting::Tcp)?,
            Identity::load(dir).ok()?,
        ))
    }) else {
        notes.push(
            "To compare TCP with RDMA, run the command as root on a member that has RDMA enabled.".to_owned(),
        );
        return speeds;
    };
    let time = time / nodes.len() as u32;
    for (&(node, addr), setting) in
        nodes.iter().flat_map(|node| [(node, &TransportSetting::Tcp), (node, &rdma)])
    {
        let measured = ShardClient::probe(node, addr, &identity, setting).and_then(|read| {
            Ok(TransportSpeed {
                node: node.0,
                transport: setting.to_string(),
                bytes_per_second: reads_per_second(&read, MIB as usize, time)? * MIB as f64,
                round_trips_per_second: reads_per_second(&read, PAGE, time)?,
            })
        });
        match measured {
            Ok(speed) => speeds.push(speed),
            Err(error) => notes.push(format!("Node {} was not measured over {setting}: {error}.", node.0)),
        }
    }
    speeds
}

fn reads_per_second(read: &impl Fn(&mut [u8]) -> Result<()>, len: usize, time: Duration) -> Result<f64> {
    let mut buffer = vec![0; len];
    // The first read opens the connection.
    read(&mut buffer)?;
    let (start, mut count) = (Instant::now(), 0_u32);
    while count == 0 || start.elapsed() < time {
        read(&mut buffer)?;
        count += 1;
    }
    Ok(f64::from(count) / start.elapsed().as_secs_f64())
}
